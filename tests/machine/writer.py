"""An application that writes until it is stopped: python writer.py ENDPOINTS DIRECTORY

It prints the key and the revision of each acknowledged write."""

import sys
import time

from kvserver.client import CallFailed, Client

WRITES_MAX = 20_000


def connect(endpoints: str, directory: str) -> Client:
    return Client(
        endpoints,
        ca_file=f"{directory}/ca.crt",
        cert_file=f"{directory}/tls.crt",
        key_file=f"{directory}/tls.key",
        timeout_seconds=5,
    )


def main(endpoints: str, directory: str) -> None:
    client = connect(endpoints, directory)
    for number in range(WRITES_MAX):
        key = f"/shop/orders/{number:05}"
        try:
            print(key, client.put(key, "paid").header.revision, flush=True)
        except CallFailed as failure:
            print(failure, file=sys.stderr)
            if "create a new client" in str(failure):  # after a restore at a new address
                client.close()
                client = connect(endpoints, directory)
        time.sleep(0.2)


if __name__ == "__main__":
    main(*sys.argv[1:])
