"""The product's own code on simulated time, network and disks."""
