"""The relay, without Ray."""
