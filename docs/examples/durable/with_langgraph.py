"""A chat for `kv.entities`, with LangGraph 1.3. It saves only the messages, and compiles the graph in each call.

Do not save a checkpointer, which keeps half-finished turns and grows quadratically.
"""

from langgraph.graph import MessagesState, StateGraph

from raft_actors import kv


def answer(state):  # call your model here
    return {"messages": [("ai", f"{len(state['messages'])} so far")]}


builder = StateGraph(MessagesState).add_node(answer).set_entry_point("answer")


@kv.durable
class Chat:
    def __init__(self, user):
        self.messages = []

    @kv.exclusive
    async def say(self, text):
        state = await builder.compile().ainvoke({"messages": [*self.messages, ("user", text)]})
        self.messages = state["messages"]
        return self.messages[-1].content
