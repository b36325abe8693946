"""Stream new events to browsers as server-sent events: `python web.py 8000`."""

import asyncio
import json
import sys
from collections import deque
from collections.abc import AsyncIterator
from itertools import islice
from typing import Annotated

import uvicorn
from fastapi import FastAPI, Header
from fastapi.responses import HTMLResponse, StreamingResponse

from zmqraft import EntriesCompactedError, HistoryLostError, LogEntry
from zmqraft.asyncio import ZmqRaftClient, ZmqRaftSubscriber

PAGE = """<pre id="log"></pre><script>
const source = new EventSource("/events");
source.onmessage = event => log.append(JSON.parse(event.data));
source.addEventListener("reset", () => location.reload());
</script>"""
BATCH_SIZE = 100

app = FastAPI()
recent: deque[LogEntry] = deque(maxlen=1000)
changed = asyncio.Condition()


async def read_after(index: int) -> list[LogEntry]:
    """Wait for the entries after an index. They come from memory if possible, and otherwise from the cluster."""
    async with changed:
        await changed.wait_for(lambda: app.state.last_index > index)
    start = len(recent) - (app.state.last_index - index)
    if start >= 0:
        return list(islice(recent, start, start + BATCH_SIZE))
    return await fetch(index, BATCH_SIZE)


async def fetch(index: int, count: int) -> list[LogEntry]:
    async with app.state.client.request_entries(index, count=count) as entries:
        return [entry async for entry in entries]


async def id_at(index: int) -> str | None:
    """Return the event id for an index. It is another id or None if the log lacks that entry."""
    try:
        entries = await fetch(index - 1, 1)
    except EntriesCompactedError as error:  # the term of the last compacted entry is still known
        return f"{error.last_index}-{error.last_term}"
    return f"{index}-{entries[0].term}" if entries else None


def message(entry: LogEntry) -> str:
    return f"id: {entry.index}-{entry.term}\ndata: {json.dumps(entry.data.decode(errors='replace'))}\n\n"


async def stream(last_id: str | None) -> AsyncIterator[str]:
    try:
        index = int(last_id.split("-")[0]) if last_id else await app.state.client.read_index()
        start_id = await id_at(index)
        if last_id not in (None, start_id):
            raise HistoryLostError(f"the log has no event {last_id}")
        yield f"id: {start_id}\nevent: start\ndata:\n\n"  # a position, even before the first event
        while entries := await read_after(index):
            index = entries[-1].index
            yield "".join(message(entry) for entry in entries if entry.is_state)  # waits for a slow browser
    except HistoryLostError:
        yield "event: reset\ndata:\n\n"


@app.get("/events")
async def events(last_event_id: Annotated[str | None, Header(pattern=r"^[1-9]\d*-\d+$")] = None) -> StreamingResponse:
    return StreamingResponse(stream(last_event_id), media_type="text/event-stream")


@app.get("/")
async def page() -> HTMLResponse:
    return HTMLResponse(PAGE)


async def main(port: int) -> None:
    server = uvicorn.Server(uvicorn.Config(app, port=port, timeout_graceful_shutdown=1))
    async with (
        ZmqRaftClient.from_config("cluster.yaml") as client,
        ZmqRaftSubscriber.from_config("cluster.yaml", last_index=await client.read_index()) as subscriber,
        asyncio.TaskGroup() as tasks,  # an error of the subscriber also ends the server
    ):
        app.state.client = client
        app.state.last_index = subscriber.last_index
        tasks.create_task(server.serve())
        async for batch in subscriber.batches():
            async with changed:
                recent.extend(batch)
                app.state.last_index = batch.last_index
                changed.notify_all()


asyncio.run(main(int(sys.argv[1])))
