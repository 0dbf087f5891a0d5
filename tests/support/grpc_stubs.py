"""Builds the stub of each gRPC service for a channel, under the names that protoc would use."""

from functools import partial

from kvserver.client.stubs import service_stub
from kvserver.proto import clients_pb2, election_pb2, health_pb2, lock_pb2, rpc_pb2

KVStub = partial(service_stub, module=rpc_pb2, name="KV")
WatchStub = partial(service_stub, module=rpc_pb2, name="Watch")
LeaseStub = partial(service_stub, module=rpc_pb2, name="Lease")
ClusterStub = partial(service_stub, module=rpc_pb2, name="Cluster")
MaintenanceStub = partial(service_stub, module=rpc_pb2, name="Maintenance")
AuthStub = partial(service_stub, module=rpc_pb2, name="Auth")
LockStub = partial(service_stub, module=lock_pb2, name="Lock")
ElectionStub = partial(service_stub, module=election_pb2, name="Election")
HealthStub = partial(service_stub, module=health_pb2, name="Health")
ClientsStub = partial(service_stub, module=clients_pb2, name="Clients")
