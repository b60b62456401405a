"""What the engine exchanges with its server: committed entries go out, and state hashes return. No I/O."""
