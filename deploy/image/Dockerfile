# Keydeck's server, tools, operator and console in one image. `make image` builds it.
ARG BASE=docker.io/library/debian:bookworm-slim

# Dependencies have a separate layer, which a change of the sources doesn't rebuild.
FROM ${BASE} AS dependencies
# 0 leaves the server's modules uncompiled: a quicker build and a slower server.
ARG KEYDECK_COMPILED=1
RUN apt-get update -qq \
    && apt-get install -y -qq --no-install-recommends ca-certificates python3-venv \
        $([ "$KEYDECK_COMPILED" = 0 ] || echo gcc libc6-dev python3-dev)
# For a package index with its own certificate.
ARG PIP_CERT
ARG PIP_INDEX_URL
ENV KEYDECK_COMPILED=${KEYDECK_COMPILED} SSL_CERT_FILE=${PIP_CERT:-/etc/ssl/certs/ca-certificates.crt} \
    UV_DEFAULT_INDEX=${PIP_INDEX_URL} UV_PYTHON=/opt/keydeck/bin/python UV_COMPILE_BYTECODE=1 UV_NO_CACHE=1
COPY constraints.txt pyproject.toml /source/
WORKDIR /source
# uv takes a tenth of pip's time.
RUN python3 -m venv /tools && /tools/bin/pip install --quiet --no-cache-dir -c constraints.txt uv \
    && python3 -m venv --without-pip /opt/keydeck \
    && /tools/bin/uv pip install --quiet -c constraints.txt -r pyproject.toml --extra operator --extra postgres

FROM dependencies AS build
# The sources, or the wheel that `make dist` has compiled.
ARG PACKAGE=.
COPY . /source
RUN /tools/bin/uv pip install --quiet --build-constraints constraints.txt --no-deps --prefix /program "$PACKAGE"

FROM ${BASE}
LABEL org.opencontainers.image.title="Keydeck" \
    org.opencontainers.image.description="An etcd-compatible key-value server with a web console" \
    org.opencontainers.image.licenses="MIT"
RUN apt-get update -qq \
    && apt-get install -y -qq --no-install-recommends ca-certificates python3-minimal libpython3-stdlib \
    && rm -rf /var/lib/apt/lists/* /var/cache/apt /var/log/* \
    && groupadd --gid 65532 keydeck \
    && useradd --no-log-init --uid 65532 --gid 65532 --home-dir /var/lib/keydeck keydeck \
    && install -d -o 65532 -g 65532 -m 755 /var/lib/etcd \
    && install -d -o 65532 -g 65532 -m 700 /var/lib/keydeck
COPY --from=dependencies /opt/keydeck /opt/keydeck
# Manifests and scripts for etcd work when only their image is changed: the programs have etcd's
# paths, the user is root (kubeadm's files belong to root), and no ETCD_ variable is set, because
# one would conflict with its flag. The chart and the operator run their pods as user 65532.
RUN ln -s /opt/keydeck/bin/kvserver /usr/local/bin/etcd \
    && ln -s /opt/keydeck/bin/kvctl /usr/local/bin/etcdctl \
    && ln -s /opt/keydeck/bin/kvutl /usr/local/bin/etcdutl
ENV PATH=/opt/keydeck/bin:$PATH PYTHONDONTWRITEBYTECODE=1 KEYDECK_DATA_DIR=/var/lib/keydeck
WORKDIR /var/lib/etcd
EXPOSE 2379 2380 8000
HEALTHCHECK --interval=10s --timeout=20s --start-period=60s CMD ["python", "-m", "kvserver.tools.container_health"]
CMD ["etcd"]
COPY --from=build /program /opt/keydeck
