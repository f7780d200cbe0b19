# The image runs a node by default, or the Redis gateway with the command `redis` instead of `auto`.
# To build it, run `docker build --file deploy/Dockerfile --tag shardkv .` in the repository root. A
# node writes only to /var/lib/shardkv, so run it with a read-only root filesystem.

FROM python:3.14-slim-trixie AS build
# The LevelDB binding is a wheel on x86-64 and Arm64, but only up to Python 3.14. Elsewhere it needs a C++
# compiler and LevelDB's headers. Package versions are not pinned because Debian removes old ones.
# hadolint ignore=DL3008
RUN test "$(uname -m)" = x86_64 || test "$(uname -m)" = aarch64 || { apt-get update \
    && apt-get install --yes --no-install-recommends g++ libleveldb-dev; }
WORKDIR /src
COPY pyproject.toml constraints.txt README.md LICENSE ./
COPY raft raft
COPY labrpc labrpc
COPY shardctrler shardctrler
COPY shardkv shardkv
COPY simulator simulator
COPY labs labs
COPY pytest_shardkv pytest_shardkv
# The constraints select the tested version of every package. Only variables pass them on to pip's isolated
# build environment.
RUN python -m venv /opt/shardkv \
    && PIP_CONSTRAINT=/src/constraints.txt PIP_BUILD_CONSTRAINT=/src/constraints.txt \
       /opt/shardkv/bin/pip install --no-cache-dir '.[fast]' \
    && /opt/shardkv/bin/pip check

FROM python:3.14-slim-trixie
LABEL org.opencontainers.image.title="shardkv" \
      org.opencontainers.image.description="A sharded, replicated key/value store"
# hadolint ignore=DL3008
RUN test "$(uname -m)" = x86_64 || test "$(uname -m)" = aarch64 || { apt-get update \
    && apt-get install --yes --no-install-recommends libleveldb1d \
    && rm -rf /var/lib/apt/lists/*; }
RUN mkdir --mode=0750 /var/lib/shardkv \
    && chown 65532:65532 /var/lib/shardkv
COPY --from=build /opt/shardkv /opt/shardkv
RUN /opt/shardkv/bin/python -I -B -c 'from raft.disk.leveldb_binding import binding; print(binding())' \
    && /opt/shardkv/bin/python -I -B -c 'import ctypes; ctypes.CDLL("libseccomp.so.2")'
ENV PATH=/opt/shardkv/bin:$PATH \
    PYTHONUNBUFFERED=1 \
    PYTHONDONTWRITEBYTECODE=1 \
    HOME=/var/lib/shardkv \
    SHARDKV_DATA=/var/lib/shardkv/node \
    SHARDKV_LISTEN_HOST=0.0.0.0 \
    SHARDKV_LOG_TO=stderr
USER 65532:65532
WORKDIR /var/lib/shardkv
VOLUME ["/var/lib/shardkv"]
EXPOSE 7400 7401 7402 7404 7405
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s --retries=3 CMD ["shardkv", "probe", "ready"]
ENTRYPOINT ["shardkv"]
CMD ["auto"]
