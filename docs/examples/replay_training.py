"""A training loop with a replay buffer. The trainer is killed, and ends with the same weights as without the kill.

`python docs/examples/replay_training.py` needs NumPy. It uses the Ray of this machine, or starts one.
"""

import time
from collections import deque

import numpy as np
import ray

from raft_actors import kv

STEPS = 200
FEATURES = 1250  # 10 kB for each observation


class Learner:
    """Ordinary training code, which learns to predict the first feature of an observation."""

    def __init__(self) -> None:
        self.random = np.random.default_rng(7)  # an attribute, because NumPy's global generator would not be saved
        self.replay = deque(maxlen=100)
        self.weights = np.zeros(FEATURES)
        self.steps = 0

    def step(self) -> None:
        self.replay.append(self.random.normal(size=FEATURES))
        batch = np.stack([self.replay[index] for index in self.random.integers(len(self.replay), size=8)])
        self.weights -= 0.0005 * batch.T @ (batch @ self.weights - batch[:, 0])
        self.steps += 1


@ray.remote(max_concurrency=2)  # lets `progress` run between two steps
@kv.durable(store="training")
class Trainer:
    """Saves each step. A commit holds the new observation and the weights, and not the whole buffer."""

    def __init__(self) -> None:
        self.learner = Learner()

    @kv.resumable  # after a crash, the method starts again on the saved attributes
    def train(self, steps: int) -> np.ndarray:
        while self.learner.steps < steps:  # `range(steps)` would count from 0 again
            with kv.atomic(self):
                self.learner.step()
        return self.learner.weights

    def progress(self) -> int:
        return self.learner.steps

    def was_restarted(self) -> bool:
        return ray.get_runtime_context().was_current_actor_reconstructed


if __name__ == "__main__":
    ray.init()
    kv.start("training", members=1)  # on a cluster, keep the default of three members
    trainer = Trainer.remote()
    weights = trainer.train.remote(STEPS)
    while ray.get(trainer.progress.remote()) < 20:
        time.sleep(0.02)
    ray.kill(trainer, no_restart=False)

    undisturbed = Learner()
    for _ in range(STEPS):
        undisturbed.step()
    print("the same weights:", np.allclose(ray.get(weights), undisturbed.weights))
    print("restarted:", ray.get(trainer.was_restarted.remote()))
    kv.shutdown("training", delete_data=True)
