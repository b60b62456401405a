"""Reference models of the store's primitives: lists and dicts, without Raft, indexes or bounds on work.

They share only the wire format with the server. `store.Model` checks each result.
"""
