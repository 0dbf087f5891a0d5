"""Values as kube-apiserver 1.38 stores them with `--storage-compression-config`."""

from __future__ import annotations

import base64
import zlib

import google_crc32c

from kvserver.wire.varint import varint

CONFIG_MAP = base64.b64decode("""
AGs4cwHG03UM8w1Mz89qE20cxfFp35cah4qSZVdl1I2Y0t+/55kE3FRw50bQ/TSZSGidBBorGHIDXoEX4Q14GW4Ub8JrcNE5
c9x+OYvzuapvivJheXgr4/sv191y9f51sxn/elB+PSj/n3+YnI+Lk/8+rzZV8exJE8uwtm4ntdc68VCbXC6a+eRykaxtIs9N
plrUxcVo9PPHn99Hj4ovB2/Kex+7q279qRsfvd0smm17cngr1bDQ0atVe724eSezp+XjXbWcLZptU8121Vk12+2fV8tZs9mc
zdfdsprt9vv9RTH+flyOEMffjteb7WrdnZ++OO3adnHdnpd3RYYi5d1Gh6J9saFYX3wo3pcYSvQlDSX1JQ8l96UeSt2X6VCm
fRGeluH1P7fxW3hc8Fx4XfBdeF7wXnhf8F8IEAiEBIFBiBAohAyBQ+lQOJQOhUPpUDiUDoVD6VA4lA6FQ+lQOJQOhUPpUDiU
DoXD6DA4jA6Dw+gwOIwOg8PoMDiMDoPD6DA4jA6Dw+gwOIwOg8PpcDicDofD6XA4nA6Hw+lwOJwOh8PpcDicDofD6XA4nA6H
I+gIOIKOgCPoCDiCjoAj6Ag4go6AI+gIOIKOgCPoCDiCjoAj0ZHgSHQkOBIdCY5ER4Ij0ZHgSHQkOBIdCY5ER4Ij0ZHgSHQk
ODIdGY5MR4Yj05HhyHRkODIdGY5MR4Yj05HhyHRkODIdGY5MR56WJ0VV/B0A
""")
"""A ConfigMap that kube-apiserver 1.38.0-rc.0 has stored. It contains `option7 = needle7`."""


def frame(algorithm: int, payload: bytes) -> bytes:
    start = b"\0k8s" + bytes([algorithm])
    return start + int(google_crc32c.value(start + payload)).to_bytes(4, "little") + payload


def compressed(value: bytes) -> bytes:
    return frame(1, varint(len(value)) + zlib.compress(value, wbits=-zlib.MAX_WBITS))
