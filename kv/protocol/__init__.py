"""What the store's client and server share: values, commands and results as bytes, and the requests that make them.

See also: the state (server/), waiting (recipes/, calls.py).
"""
