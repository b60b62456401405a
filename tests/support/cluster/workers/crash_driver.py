"""The driver of a crash test's run as a file, which forkserver.py can run. See the fixture `forked_drivers`."""

import sys

from raft_actors.addons.durable_actors.survival import driver

if __name__ == "__main__":
    sys.path[:] = sys.argv[2:]
    driver.main(sys.argv[1])
