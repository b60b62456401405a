"""The peer's side of the socket to its server: proposals come in, committed entries go out, state hashes return."""
