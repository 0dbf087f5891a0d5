"""The parts of gRPC that need no connection: methods, message framing and deadlines."""
