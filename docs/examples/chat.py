"""A support agent on Ray Serve, with one durable session for each user: python chat.py"""

import asyncio
import json
import logging
import os
import signal

import chat_agent
import ray
from fastapi import FastAPI, responses
from ray import serve

from raft_actors import kv

MODEL = os.environ.get("MODEL")
INSTRUCTIONS = "You answer the customers of a shop. Be brief."
EXPIRE_S = 30 * 86400
TRY_LATER = {"error": "Please try again later."}


@kv.durable(store="chat")
class Account:
    def __init__(self, user):
        self.balance = 0

    def credit(self, amount):
        self.balance += amount


@kv.durable(store="chat")
class Session:
    def __init__(self, user):
        self.user, self.tokens, self.refunds = user, 0, []
        self.turns = kv.Table()  # the messages of each turn as JSON bytes, by its request id
        self.lock = asyncio.Lock()  # is unlocked after a crash
        kv.send(self.expire, delay_s=EXPIRE_S, timer="idle")

    async def say(self, request_id, text):
        async with self.lock:  # one turn at a time
            if request_id not in self.turns:
                history = [message for turn in self.turns.values() for message in chat_agent.from_json(turn)]
                waiting = [refund["amount"] for refund in self.refunds if refund["status"] == "waiting"]
                amounts = list(waiting)  # the tool appends to this list
                instructions = f"{INSTRUCTIONS} This customer's refunds: {self.refunds}"
                async with chat_agent.agent(MODEL).run_stream_events(
                    text, instructions=instructions, message_history=history, deps=amounts
                ) as run:
                    async for event in run:
                        if token := chat_agent.token_in(event):
                            yield {"token": token}
                # No await or yield separates these changes, so one commit holds them all.
                kv.send(self.expire, delay_s=EXPIRE_S, timer="idle")  # replaces the earlier timer
                self.turns[request_id] = chat_agent.to_json(run.new_messages())
                self.trim()
                self.tokens += run.usage.total_tokens
                self.refunds += [{"amount": amount, "status": "waiting"} for amount in amounts[len(waiting) :]]
            yield {"answer": chat_agent.from_json(self.turns[request_id])[-1].text}  # is sent after that commit

    def has_turn(self, request_id):
        return request_id in self.turns

    def decide(self, number, approve):
        refund = dict(enumerate(self.refunds)).get(number)  # refunds[-1] could be another refund at a retry
        if refund and refund["status"] == "waiting":  # the first decision stays
            if approve:
                kv.send(kv.entities(Account, "accounts")[self.user].credit, refund["amount"])
            refund["status"] = "approved" if approve else "rejected"
        return refund

    def trim(self):
        for request_id in list(self.turns)[:-20]:
            del self.turns[request_id]

    async def expire(self):
        async with self.lock:  # not in mid-turn
            if any(refund["status"] == "waiting" for refund in self.refunds):
                kv.send(self.expire, delay_s=EXPIRE_S, timer="idle")
            else:
                kv.entities(Session, "sessions").delete(self.user)


ray.init()
store = kv.start("chat", storage_path=os.environ.get("STORAGE_PATH"))
accounts = kv.entities(Account, "accounts", hosts=1, replace=True)  # replace: deploys this file's code
sessions = kv.entities(Session, "sessions", replace=True, max_pending_calls=5)
api = FastAPI()


@api.exception_handler(ray.exceptions.PendingCallsLimitExceeded)
def too_many_turns(request, error):
    return responses.JSONResponse(TRY_LATER, status_code=429)


@api.exception_handler(kv.InvalidArgument)
def invalid_name(request, error):
    return responses.JSONResponse({"error": "The name is invalid."}, status_code=400)


async def has_session(user):
    return await asyncio.to_thread(lambda: user in sessions)  # a call would create the session


async def can_answer(user, request_id):
    quota = await store.aio.quota()
    if quota.state_bytes < 0.99 * quota.state_bytes_max:  # the rest is for open turns, and for the staff
        return True
    return await has_session(user) and await sessions[user].has_turn.remote(request_id)


async def json_lines(items):
    try:
        async for item in items:
            yield json.dumps(await item) + "\n"
    except kv.RaftActorsError:  # such as kv.StoreFull. The status 200 has already been sent
        logging.exception("A turn has failed")
        yield json.dumps(TRY_LATER) + "\n"


@serve.deployment(max_ongoing_requests=100, graceful_shutdown_timeout_s=60)  # the defaults are too low for streams
@serve.ingress(api)
class Chat:
    @api.post("/chat/{user}/{request_id}")
    async def say(self, user: str, request_id: str, text: str):
        try:
            if await can_answer(user, request_id):
                return responses.StreamingResponse(json_lines(sessions[user].say.remote(request_id, text)))
        except kv.errors.ServiceUnavailable:
            logging.exception("The store is down")
        return responses.JSONResponse(TRY_LATER, status_code=503)

    @api.post("/staff/refunds/{user}/{number}")
    async def decide(self, user: str, number: int, approve: bool):
        refund = await has_session(user) and await sessions[user].decide.remote(number, approve)
        return refund or responses.Response(status_code=404)

    @api.get("/staff/report", response_class=responses.PlainTextResponse)
    def report(self):  # not async, because to_frame blocks
        frame = sessions.to_frame("tokens", "refunds").join(accounts.to_frame("balance").balance, how="outer")
        return frame.rename(index=lambda user: repr(user)[1:-1]).to_string(columns=["tokens", "refunds", "balance"])


serve.run(Chat.bind())
print("serving")
signal.pause()  # a cluster that ray.init() has started ends with this script
