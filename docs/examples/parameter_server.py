"""Trains a linear model with a parameter server. After a crash, the next run continues.

python parameter_server.py

The weights end the same, bit for bit. Raise STEPS to train further. To adapt it:

- Keep the position and the optimizer in the actor, like `step` and `momentum` here.
- Derive each batch from the step. A random generator or a data iterator in the script starts over with the script.
"""

import time

import numpy as np
import ray

from raft_actors import kv

STEPS, WORKERS = 60, 2
TRUTH = np.arange(10.0)  # the weights that the model should learn


@ray.remote
def gradient(weights, step, worker):
    time.sleep(0.05)  # stands for a real model
    random = np.random.default_rng([step, worker])  # a repeated step gets the same batch
    inputs = random.normal(size=(32, len(TRUTH)))
    return inputs.T @ (inputs @ weights - inputs @ TRUTH) / len(inputs)


@ray.remote
@kv.durable(store="training", across_jobs=True)  # the next run finds the state by its name
class ParameterServer:
    def __init__(self):
        self.step = 0
        self.weights = np.zeros(len(TRUTH))
        self.momentum = np.zeros(len(TRUTH))

    def pull(self):
        return self.step, self.weights

    def push(self, gradients):
        self.momentum = 0.5 * self.momentum + np.mean(gradients, axis=0)
        self.weights = self.weights - 0.05 * self.momentum
        self.step += 1  # saved together with the weights
        return self.step, self.weights


ray.init()
kv.start("training")
server = ParameterServer.options(name="server").remote()

step, weights = ray.get(server.pull.remote())
print("starting at step", step)
while step < STEPS:  # `for step in range(STEPS)` would count from 0 again
    gradients = ray.get([gradient.remote(weights, step, n) for n in range(WORKERS)])
    step, weights = ray.get(server.push.remote(gradients))
    if step % 10 == 0:
        print(f"step {step}: error {np.linalg.norm(weights - TRUTH):.4f}")

np.save("weights.npy", weights)
print("saved weights.npy")
kv.shutdown("training")
