"""Programs on top of the store: the command line, the demo, a bench.

Never:  what a library needs: `import kv` does not import this.
"""
