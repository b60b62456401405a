"""The application beside a peer: a state machine, the sessions that apply its commands once, and waiting callers.

Here:   the protocol between a peer and its co-located application, and every decision of the application's side, pure.
Never:  clocks, random numbers, threads, Ray. The actor around `ApplicationHost` only carries bytes and resolves
        futures.
"""
