"""A web application whose workers share vote counts, on three hosts with four workers each.

On host a: ZMQRAFT_CONFIG=cluster/cluster.yaml ZMQRAFT_ID=a uvicorn fastapi_workers:app --host 0.0.0.0 --workers 4
"""

from fastapi import FastAPI

from zmqraft import Replicated, Table, command
from zmqraft.asyncio import Peer


class Votes(Replicated):
    def __init__(self) -> None:
        self.counts: Table[str, int] = Table()

    @command
    def add(self, name: str) -> int:
        self.counts[name] = self.counts.get(name, 0) + 1
        return self.counts[name]


votes = Votes()
peer = Peer.from_env(votes)
app = FastAPI(lifespan=peer.lifespan)


@app.post("/votes/{name}")
async def vote(name: str) -> int:
    return await peer.apply(votes.add, name)


@app.get("/votes")
async def counts() -> dict[str, int]:
    return dict(votes.counts)
