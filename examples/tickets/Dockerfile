# In the root of the repository: docker build -f examples/tickets/Dockerfile -t tickets:1 .

# This image has a C compiler, for zmqraft's compiled modules.
FROM python:3.13 AS build
WORKDIR /src
COPY pyproject.toml setup.py README.md LICENSE ./
COPY _speedups _speedups
COPY zmqraft zmqraft
RUN python -m venv /opt/venv \
    && ZMQRAFT_REQUIRE_EXTENSIONS=1 /opt/venv/bin/pip install --no-cache-dir '.[cli,monitor]' 'fastapi>=0.115'

FROM python:3.13-slim
COPY --from=build /opt/venv /opt/venv
# Any user in group 0 can write here. A new Docker volume inherits these permissions.
RUN install -d -m 770 /var/lib/tickets
WORKDIR /app
COPY examples/tickets/*.py ./
ENV PATH=/opt/venv/bin:$PATH
# Mount the directory that `zmqraft init` writes here, and set ZMQRAFT_ID. The image contains no keys.
ENV ZMQRAFT_CONFIG=/etc/zmqraft/cluster.yaml
# The peer can then start before DNS knows its name.
ENV ZMQRAFT_BIND=0.0.0.0:8047
ENV ZMQRAFT_WWW=http://0.0.0.0:8050
USER 10001:0
EXPOSE 8000 8047 8050
CMD ["uvicorn", "app:app", "--host", "0.0.0.0", "--port", "8000"]
