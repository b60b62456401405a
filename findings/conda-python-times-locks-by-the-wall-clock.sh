#!/usr/bin/env bash
# conda-forge's Python 3.11.17 and 3.14.8: the timeout of `Event.wait` is a time of day, so setting the clock moves it.
#
# Since 3.11, Python times its locks by the monotonic clock if the C library has `sem_clockwait`. These builds are made for
# an older C library, and use `sem_timedwait` on every machine. An election timer or a heartbeat that waits on a lock, an
# event or a queue therefore follows the wall clock, although `time.monotonic` does not. Debian's 3.11.2 is not affected.
#
# The script sets no clock. It reads from /proc which clock and which deadline the waiting thread has given to the kernel.
# Seen for a wait of 60 s: CLOCK_REALTIME, and a deadline 58 s after `time.time()`. Needs Linux on x86-64, and micromamba.
set -euo pipefail
box=$(mktemp -d); trap 'rm -rf "$box"' EXIT
cat > "$box/waiting.py" <<'PY'
import ctypes
import platform
import threading
import time
from pathlib import Path

FUTEX_CLOCK_REALTIME = 256

event = threading.Event()
waiter = threading.Thread(target=event.wait, args=(60,))
waiter.start()
time.sleep(1)
_number, _address, operation, _value, deadline, *_ = Path(f"/proc/self/task/{waiter.native_id}/syscall").read_text().split()
is_wall_clock = bool(int(operation, 16) & FUTEX_CLOCK_REALTIME)
left_s = ctypes.c_long.from_address(int(deadline, 16)).value - time.time()
event.set()

print(f"Python {platform.python_version()}: CLOCK_REALTIME is {is_wall_clock}; the deadline is time.time() + {left_s:.0f} s")
assert is_wall_clock and 0 < left_s <= 60, "the behaviour has changed"
PY
for build in 3.11.17=h5f976f7_2_cpython 3.14.8=hcd007b5_102_cp314; do
    micromamba create --yes --quiet --prefix "$box/${build%=*}" --override-channels --channel conda-forge "python=$build" > /dev/null
    "$box/${build%=*}/bin/python" "$box/waiting.py"
done
