"""A campaign that fills the small, real disks of a store on three nodes."""
