"""How to run each complete program of docs/examples, and what it prints."""

from __future__ import annotations

from typing import Final

from tests.support.repository.blocks import ENTITIES_PAGE, blocks

_CHAT: Final = blocks(ENTITIES_PAGE, "output").splitlines()

COMMANDS: Final = {
    "batch_job.py": [
        "mkdir texts\nfor n in 1 2 3 4 5 6; do seq ${n}00 > texts/$n.txt; done\npython batch_job.py texts report.json\n"
    ],
    "deduplicate.py": [
        "mkdir rows\n"
        "for n in 0 1 2 3; do\n"
        "  echo id,text > rows/$n.csv\n"
        "  for i in $(seq 10 39); do echo $n$i,text-$((n * 10 + i)); done >> rows/$n.csv\n"
        "done\n"
        "python deduplicate.py rows unique\n"
    ],
    "parameter_server.py": ["python parameter_server.py\n"],
    "transfers.py": ["python transfers.py\n"],
    "chat.py": blocks(ENTITIES_PAGE, "sh").splitlines(),
}
"""Shell scripts that make a program's input and then run it. For the chat, the requests that its page shows."""

OUTPUTS: Final = {
    "batch_job.py": [
        ["skipping 0 of 6 files", *(f"{n} done" for n in range(1, 7)), "2100 words"],
        ["skipping 3 of 6 files", *(f"{n} done" for n in range(4, 7)), "2100 words"],
    ],
    "deduplicate.py": [
        ["skipping 0 of 4 files", "wrote 0.csv", "wrote 1.csv", "wrote 2.csv", "wrote 3.csv", "60 rows"],
        ["skipping 2 of 4 files", "wrote 2.csv", "wrote 3.csv", "60 rows"],
        ["skipping 4 of 4 files", "60 rows"],
    ],
    "parameter_server.py": [
        [
            "starting at step 0",
            "step 10: error 6.1840",
            "step 20: error 1.7957",
            "step 30: error 0.5001",
            "step 40: error 0.1569",
            "step 50: error 0.0492",
            "step 60: error 0.0155",
            "saved weights.npy",
        ],
        [
            "starting at step 30",
            "step 40: error 0.1569",
            "step 50: error 0.0492",
            "step 60: error 0.0155",
            "saved weights.npy",
        ],
        ["starting at step 60", "saved weights.npy"],
    ],
    "transfers.py": [
        [
            "10 made, 0 skipped",
            "20 made, 0 skipped",
            "30 made, 0 skipped",
            "40 made, 0 skipped",
            "50 made, 0 skipped",
            "60 made, 0 skipped",
            "balances [986, 1022, 786, 1206] sum 4000",
        ],
        ["30 made, 30 skipped", "balances [986, 1022, 786, 1206] sum 4000"],
        ["0 made, 60 skipped", "balances [986, 1022, 786, 1206] sum 4000"],
    ],
    "chat.py": [_CHAT[:3], _CHAT[2:3], _CHAT[3:4], _CHAT[4:]],
}
"""The lines of a first run, and the last lines of a run after a kill halfway and of a run after a complete one. For the
chat, the answers to the request, to its repeat, to the decision and to the report."""
