"""A chat for `kv.entities`, with the OpenAI Agents SDK 0.30. It saves only the input list.

Keep agents and tools in an imported module, because a saved copy of a tool keeps its old code and globals.
"""

from agents import Agent, Runner

from raft_actors import kv

agent = Agent(name="Support", instructions="Be brief.")


@kv.durable
class Chat:
    def __init__(self, user):
        self.items = []

    @kv.exclusive  # one turn at a time
    async def say(self, text):
        result = await Runner.run(agent, [*self.items, {"role": "user", "content": text}])
        self.items = result.to_input_list()
        return result.final_output
