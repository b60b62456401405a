"""Fast models of the members, their disks and the archive, for worlds that test only the decisions of the keeper."""
