"""HTTP/2 connections (RFC 9113), and the gRPC calls and HTTP requests on their streams."""
