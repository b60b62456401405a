"""What the store's client and server share: values, commands and results as bytes, and the requests that make them.

The client encodes a command, the state machine (kv/server) decodes it and encodes a result, and the client decodes
that result.

- requests.py: one function for each call of a client. history_rows.py: how a recorded run describes those calls.
- lease_requests.py, queue_requests.py, name_requests.py: one function for each request of a recipe.
- commands.py and results.py: requests on keys, and their results. conditions.py: the conditions of a commit.
- leases.py, queues.py, rate_limits.py, names.py, transactions.py, watch.py: the requests of the other features.
- values.py: from Python values to bytes. encoded.py: the formats of those bytes, and of all other fields.

A value that needs a pickle is passed on to kv/pickling.
"""
