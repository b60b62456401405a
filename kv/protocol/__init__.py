"""What the store's client and server share: values, commands and results as bytes, and the requests that make them.

The client encodes a command, the state machine (kv/server) decodes it and encodes a result, and the client decodes
that.
"""
