"""Reference models of the store's primitives: lists and dicts, without Raft, indexes or bounds on work.

They follow the ADRs 26 to 31, and share only the wire format with the server. `store.Model` checks each result.
"""
