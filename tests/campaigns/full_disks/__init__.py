"""A store on three nodes with small real disks, which it or another program fills (docs/internals/adr/0030)."""
