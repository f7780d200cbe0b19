"""Records a real Redis server's replies: `python -m tests.shardkv.redis.record PORT`.

Each command in `answers.txt` that has no reply below it gets one. Review the diff afterwards.
"""

import shlex
import socket
import sys
from pathlib import Path

from shardkv.redis.data.replies import encode
from tests.support.redis_keys import read

ANSWERS = Path(__file__).with_name("answers.txt")


def main(port: int) -> None:
    lines = [line for line in ANSWERS.read_text().splitlines() if line.startswith(("> ", "#"))]
    recorded = []
    with socket.create_connection(("127.0.0.1", port)) as server:
        for line in ["> FLUSHALL", *lines]:
            if line.startswith("#"):
                recorded += ["", line] if recorded else [line]
                continue
            server.sendall(encode([word.encode() for word in shlex.split(line[2:])]))
            server.settimeout(0.05)
            answer = b""
            try:
                while True:
                    answer += server.recv(65536)
            except TimeoutError:
                recorded += [line, read(answer)]
    ANSWERS.write_text("\n".join(recorded[2:]).lstrip() + "\n")


if __name__ == "__main__":
    main(int(sys.argv[1]))
