"""name_server.py SECONDS ADDRESS,...: a name server on 127.0.0.1 that gives every name these addresses, after a delay.

It ignores a name NAME.test while the file NAME.ignored exists. It also holds 127.0.0.2, where it never answers.
"""

import ipaddress
import pathlib
import socket
import struct
import sys
import threading

HEADER_BYTES = 12
TYPES = {4: 1, 6: 28}
delay, addresses = float(sys.argv[1]), [ipaddress.ip_address(text) for text in sys.argv[2].split(",")]
live, dead = (socket.socket(socket.AF_INET, socket.SOCK_DGRAM) for _ in range(2))
live.bind(("127.0.0.1", 53))
dead.bind(("127.0.0.2", 53))
pathlib.Path("name_server.ready").touch()
while True:
    query, client = live.recvfrom(512)
    question = query[HEADER_BYTES : query.index(0, HEADER_BYTES) + 5]
    if pathlib.Path(question[1 : 1 + question[0]].decode() + ".ignored").exists():
        continue
    kind = int.from_bytes(question[-4:-2], "big")
    found = [address.packed for address in addresses if TYPES[address.version] == kind]
    records = b"".join(struct.pack("!HHHIH", 0xC000 + HEADER_BYTES, kind, 1, 0, len(one)) + one for one in found)
    answer = query[:2] + struct.pack("!5H", 0x8180, 1, len(found), 0, 0) + question + records
    threading.Timer(delay, live.sendto, (answer, client)).start()
