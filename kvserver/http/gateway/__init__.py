"""The JSON gateway: every client method as a POST with a JSON body (spec/wire-api.md §4).

It calls the same handlers as gRPC clients do (`rpc/local_call.py`), so validation, authentication
and metrics are the same. Errors have the form of etcd 3.6 and later.

`--cors` lists the web origins that may use the gateway; the default is `*`, as in etcd. It doesn't
affect other clients, such as curl. Requests from web pages are recognised by the headers `Origin`
and `Sec-Fetch-Site`, which scripts can't remove.

Differences from etcd:

- A web page gets HTTP 403 if `--cors` doesn't allow its origin. etcd executes the request.
- A web page gets HTTP 415 unless it sends `content-type: application/json`. Browsers send that type
  to other hosts only after an OPTIONS request, and then without client certificates.
- Invalid JSON in the first request of a stream gets HTTP 400, like any other invalid JSON.
- A client certificate never identifies the user of a gateway call. To ensure that, every call is
  marked with the metadata field `grpcgateway-accept`.
- HTTP trailers are not supported.
"""
