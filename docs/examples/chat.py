"""A chat backend on Ray Serve, with one durable session for each user: python chat.py"""

import asyncio
import os
import time

import ray
from fastapi import FastAPI, HTTPException
from ray import serve

from raft_actors import kv

REMIND_S = float(os.environ.get("REMIND_S", "600"))
EXPIRE_S = float(os.environ.get("EXPIRE_S", "86400"))
api = FastAPI()


@kv.durable(store="chat")
class Session:
    def __init__(self, user):
        self.history = kv.List()

    @kv.once(by="request_id")  # a repeated request gets the first one's position
    def ask(self, request_id, text):
        self.history.append({"user": text})
        kv.send(self.remind, delay_s=REMIND_S, timer="idle")  # replaces the earlier timer
        return len(self.history) - 1

    def answer(self, position, text):
        return self.history[position].setdefault("bot", text)  # the first answer stays

    def remind(self):
        self.history.append({"bot": "Still there?"})

    def read(self):
        return self.history


async def model(history):
    await asyncio.sleep(len(history[-1]["user"]) / 5)  # stands for a slow model
    return history[-1]["user"].upper()


@serve.deployment(max_ongoing_requests=100)  # or five slow answers would hold up all reads
@serve.ingress(api)
class Chat:
    def __init__(self, store, sessions):
        self.store, self.sessions = store, sessions

    @api.post("/{user}/{request_id}")
    async def say(self, user: str, request_id: str, text: str):
        try:
            await self.store.aio.rate_limiter(user, per_s=0.2, burst=10).take(timeout_s=0)
        except kv.RateExceeded:
            raise HTTPException(429) from None
        session = self.sessions[user]
        position = await session.ask.remote(request_id, text)
        history = (await session.read.remote())[: position + 1]
        if "bot" in history[-1]:
            return {"bot": history[-1]["bot"], "repeated": True}
        return {"bot": await session.answer.remote(position, await model(history))}

    @api.get("/{user}")
    async def history(self, user: str):
        return await self.sessions[user].read.remote()


ray.init()
store = kv.start("chat")
sessions = kv.entities(Session, "sessions", replace=True)  # deploys this file's code
serve.run(Chat.bind(store, sessions))
print("serving; stored sessions:", len(list(sessions)))
while True:  # deletes old sessions
    sessions.prune(unchanged_s=EXPIRE_S)
    time.sleep(EXPIRE_S / 10)
