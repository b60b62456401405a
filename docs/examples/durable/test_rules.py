"""The edge cases of durable objects, as tests that need no Ray: pytest test_rules.py

A second object with the same key plays the restarted actor.
"""

from concurrent.futures import ThreadPoolExecutor

import pytest

from raft_actors import kv


# A call whose changes cannot be saved raises, and is undone.
@kv.durable(key="reader")
class Reader:
    def __init__(self):
        self.opened = 0

    def open(self, text):
        self.opened += 1
        self.words = (word for word in text.split())


def test_the_call_is_undone(kv_store):
    with pytest.raises(kv.errors.TypeMismatch, match="words"):
        Reader().open("a b")
    assert Reader().opened == 0


# A list in the class body belongs to the class, and is not saved.
@kv.durable(key="tasks")
class Tasks:
    done = []  # noqa: RUF012 (the fix: self.done = [] in __init__)

    def finish(self, task):
        self.done.append(task)


def test_a_list_of_the_class_must_not_change(kv_store):
    with pytest.raises(kv.errors.TypeMismatch, match="done"):
        Tasks().finish("a")


# An attribute that `__init__` fills with a thread, a task, an executor or a child actor is created again at each load.
@kv.durable(key="counter")
class WordCounter:
    def __init__(self):
        self.pool = ThreadPoolExecutor(2)  # rebuilt
        self.words = 0  # saved

    def count(self, texts):
        self.words += sum(self.pool.map(lambda text: len(text.split()), texts))
        return self.words


def test_the_pool_is_rebuilt(kv_store):
    WordCounter().count(["a b", "c"])
    assert WordCounter().count(["d"]) == 4


# Each entry of a table is pickled alone, so a restart would turn a shared list into two.
@kv.durable(key="jobs")
class Jobs:
    def __init__(self):
        self.default_tags = ["new"]
        self.jobs = kv.Table()

    def add_shared(self, name):
        self.jobs[name] = {"tags": self.default_tags}

    def add(self, name):
        self.jobs[name] = {"tags": self.default_tags.copy()}


def test_an_entry_needs_its_own_list(kv_store):
    jobs = Jobs()
    with pytest.raises(kv.errors.TypeMismatch):
        jobs.add_shared("a")
    jobs.add("a")


# Outside Ray, an object whose constructor is given arguments needs a key.
@kv.durable(key=lambda user: f"notes/{user}")
class Notes:
    def __init__(self, user):
        self.user = user


def test_each_user_has_a_state(kv_store):
    Notes("ann")
    assert Notes("bob").user == "bob"


# The object keeps the results of recent calls, and for some time longer only their ids.
@kv.durable(key="account", keep_calls=10)
class Account:
    def __init__(self):
        self.balance = 0

    @kv.once(by="payment_id")
    def credit(self, payment_id):
        self.balance += 1
        return self.balance


def test_an_old_payment_is_not_repeated(kv_store):
    account = Account()
    for payment_id in range(100):
        account.credit(payment_id)
    assert account.credit(95) == 96  # the stored result
    with pytest.raises(kv.Interrupted):
        account.credit(0)  # only the id is left
    assert account.balance == 100


# A message has no caller who could get its exception. So the exception is logged, and the message is kept.
@kv.durable(key="mailer")
class Mailer:
    def __init__(self):
        self.tries = 0

    def remind_later(self):
        kv.send(self.remind, delay_s=60)

    def remind(self):
        self.tries += 1
        raise ConnectionError("no such host")


def test_the_message_is_kept_as_failed(kv_store, kv_clock):
    mailer = Mailer()
    mailer.remind_later()
    kv_clock.advance(3600)
    [message] = kv.admin.list_messages(kv_store)
    assert message.is_failed
    assert mailer.tries == 1


# A saved attribute wins over `__init__`, unless a migration returns `kv.MISSING` for it.
@kv.durable(key="bot")
class OldBot:
    def __init__(self):
        self.name, self.prompt = "Max", "Be brief."


@kv.durable(key="bot", version=2, migrate=lambda saved, version: saved | {"prompt": kv.MISSING})
class Bot:
    def __init__(self):
        self.name, self.prompt = "Eva", "Be kind."


def test_only_the_prompt_is_reset(kv_store):
    OldBot()
    bot = Bot()
    assert (bot.name, bot.prompt) == ("Max", "Be kind.")
