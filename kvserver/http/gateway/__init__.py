"""The JSON gateway: every client method as a POST with a JSON body (spec/wire-api.md §4).

It calls the same handlers as gRPC clients do (`rpc/local_call.py`), so validation, authentication
and metrics are the same. Errors have the form of etcd 3.6 and later.

Browsers: `--cors` lists the allowed web origins, by default `*`, as in etcd. Other clients such as
curl are not affected. Keydeck is stricter than etcd, which executes any request of any page: a
request of a page whose origin `--cors` doesn't allow is refused with 403, and a request of a page
needs `content-type: application/json`, otherwise 415. Browsers send that type to other hosts only
after an OPTIONS request, and then without client certificates. Pages are recognised by the headers
`Origin` and `Sec-Fetch-Site`, which scripts can't remove.

Also different from etcd: bad JSON in the first request of a stream returns HTTP 400 like any other
bad JSON; the metadata field `grpcgateway-accept` is always present, so the name in a client
certificate is never the identity of a gateway call. HTTP trailers are not supported.
"""
