"""HTTP/1.1 connections, and their upgrade to WebSocket."""
