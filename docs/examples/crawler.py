"""A crawler that loses no page and counts none twice, although five of its workers are killed.

`python docs/examples/crawler.py` uses the Ray of this machine, or starts one; RAY_ADDRESS names another.
"""

import contextlib
import time
from functools import partial

import ray

from raft_actors import kv

PAGE_COUNT = 120


def fetch(url: str) -> list[str]:
    """Returns the links of a page. This stands for a web site, on which each page links to three others."""
    time.sleep(0.05)
    number = int(url.removeprefix("/page/"))
    return [f"/page/{linked % PAGE_COUNT}" for linked in (2 * number + 1, 2 * number + 2, number // 2)]


def discover(store: kv.Client, urls: list[str], t: kv.Transaction) -> None:
    """A URL is marked as seen if and only if it is enqueued."""
    for url in urls:
        if not t.get(f"seen{url}"):
            t.put(f"seen{url}", True)
            t.enqueue(store.queue("frontier"), url)


def finish(store: kv.Client, job: kv.types.Claim, links: list[str], t: kv.Transaction) -> None:
    """All of this happens or none of it. If none, another worker gets the page."""
    discover(store, links, t)
    t.put(f"links{job.value}", links)
    t.add(store.counter("fetched"))
    t.ack(job)


@ray.remote(num_cpus=0)
class Worker:
    """Fetches pages until it is killed."""

    def __init__(self) -> None:
        self.store = kv.connect("crawler", timeout_s=60)

    def is_ready(self) -> bool:
        return True

    def run(self) -> None:
        frontier = self.store.queue("frontier")
        while job := frontier.claim(ttl_s=5, timeout_s=600):
            with contextlib.suppress(kv.ClaimLost), job:  # after a long stall, another worker has the page
                self.store.transact(partial(finish, self.store, job, fetch(job.value)))


if __name__ == "__main__":
    ray.init()
    store = kv.start("crawler")
    workers = [Worker.remote() for _ in range(6)]
    ray.get([worker.is_ready.remote() for worker in workers])
    for worker in workers:
        worker.run.remote()
    store.transact(partial(discover, store, ["/page/0"]))
    for fetched in (10, 25, 40, 55, 70):
        store.wait_for("fetched", lambda count, least=fetched: (count or 0) >= least, timeout_s=60)
        ray.kill(workers.pop())
    store.queue("frontier").join()
    ray.kill(workers.pop())
    print(store.count("links/"), "of", PAGE_COUNT, "pages, counted", store.counter("fetched").get(), "times")
    kv.shutdown("crawler", delete_data=True)
