"""Defines all flags of the server. Environment variables, config file keys and `--help` are derived
from these definitions.

Names, defaults and meanings are etcd's, unless a flag is marked (spec/config.md §2, §8).
"""

from __future__ import annotations

from dataclasses import dataclass

from kvserver.config.values import (
    BOOL,
    DURATION,
    FEATURE_GATES,
    GATES,
    IGNORED,
    INT,
    OPTIONAL_URLS,
    ORIGINS,
    STRING,
    STRINGS,
    UINT,
    UINT32,
    URLS,
    Kind,
    list_of,
    one_of,
    removed,
)

ENVIRONMENT_PREFIX = "ETCD_"
NO_FILE_KEY = "-"
"""The `Flag.key` of a flag that a config file can't set."""
NO_EFFECT = "accepted for compatibility, without effect in Keydeck"

MEMBER = "Member"
CLUSTERING = "Clustering"
SECURITY = "Security"
AUTH = "Auth"
OBSERVABILITY = "Logging, metrics and tracing"
OPERATIONS = "Operations"
UNSAFE = "Unsafe"
GROUPS = (MEMBER, CLUSTERING, SECURITY, AUTH, OBSERVABILITY, OPERATIONS, UNSAFE)


@dataclass(frozen=True, slots=True)
class Flag:
    """The definition of a server flag. `default` is text, parsed like a user's value."""

    name: str
    group: str
    kind: Kind
    default: str
    help: str
    key: str = ""
    """The flag's key in the config file, if it differs from its name. Dots separate sections."""
    warning: str = ""
    """A warning that is logged when the flag is set."""

    @property
    def field(self) -> str:
        return self.name.replace("-", "_")

    @property
    def environment(self) -> str:
        return environment_name(self.name)

    @property
    def is_keydeck_only(self) -> bool:
        """Whether etcd refuses to start with this flag, because it doesn't know the name."""
        return self.help.endswith(" (Keydeck only)")

    @property
    def file_key(self) -> str:
        return self.key or self.name


def environment_name(flag: str) -> str:
    return ENVIRONMENT_PREFIX + flag.upper().replace("-", "_")


def _define_flags(
    group: str, *rows: tuple[str, Kind, str, str] | tuple[str, Kind, str, str, str]
) -> None:
    """Add flags to `FLAGS`. A row has the name, the type, the default, the help text and,
    optionally, the key in the config file. If the help text ends with "(no effect)", `--help` omits
    the flag, and setting the flag logs a warning. If etcd doesn't have the flag, the text ends with
    "(Keydeck only)".
    """
    for name, kind, default, text, *key in rows:
        warning = NO_EFFECT if text.endswith(" (no effect)") else ""
        flag = Flag(name, group, kind, default, text, key[0] if key else "", warning)
        assert name not in FLAGS, name
        FLAGS[name] = flag


def _gates_with_default(default: bool) -> str:
    return ", ".join(name for name, gate_default in GATES.items() if gate_default is default)


FLAGS: dict[str, Flag] = {}

_define_flags(
    MEMBER,
    ("name", STRING, "default", "Human-readable name of this member."),
    ("data-dir", STRING, "", "Data directory, created with mode 0700. [${name}.etcd]"),
    ("wal-dir", STRING, "", "Directory for the write-ahead log. [<data-dir>/member/wal]"),
    ("snapshot-count", UINT, "10000", "Applied entries between two Raft snapshots."),
    ("snapshot-catchup-entries", UINT, "5000", "Log entries kept for slow followers."),
    ("heartbeat-interval", UINT, "100", "Heartbeat period in milliseconds."),
    ("election-timeout", UINT, "1000", "Election timeout in milliseconds, at least 5 heartbeats."),
    ("initial-election-tick-advance", BOOL, "true", "Shorten the first election after start."),
    ("listen-peer-urls", URLS, "http://localhost:2380", "URLs to listen on for other members."),
    ("listen-client-urls", URLS, "http://localhost:2379", "URLs to listen on for clients."),
    ("listen-client-http-urls", OPTIONAL_URLS, "",
     "URLs to listen on for HTTP clients; the client URLs then serve gRPC only."),
    ("max-snapshots", UINT, "5",
     "Number of snapshot files to keep; 0 keeps all."),
    ("max-wals", UINT, "5",
     "Number of write-ahead log files to keep; 0 keeps all."),
    ("author-log-bytes", UINT, "67108864",
     "Maximum size of the author log, which records who wrote each revision for kvctl blame; 0 "
     "disables the log. (Keydeck only)"),
    ("author-log-retention", DURATION, "0s",
     "Maximum age of the records in the author log; 0 means no limit. (Keydeck only)"),
    ("self-repair", BOOL, "true",
     "Replace damaged files, or an empty or outdated data directory, with the data of the other "
     "members, instead of stopping. (Keydeck only)"),
    ("auto-defrag", BOOL, "true",
     "Defragment automatically when most of the database is free space, or when a full database "
     "refuses writes. A NOSPACE alarm is then cleared. (Keydeck only)"),
    ("scrub-interval", DURATION, "1h",
     "Time between two background checks of the whole database; 0 disables them. (Keydeck only)"),
    ("memory-budget-bytes", UINT, "0",
     "Memory for large requests and unsent responses; while it is used up, they wait. 0 means a "
     "quarter of the container's or machine's memory, at most 1 GiB. (Keydeck only)"),
    ("quota-backend-bytes", INT, "0",
     "Database size in bytes above which writes fail; 0 means 2 GiB, a negative value no limit."),
    ("backend-bbolt-freelist-type", STRING, "map", "Freelist type of bbolt. (no effect)"),
    ("backend-batch-interval", DURATION, "0s",
     "Maximum time between two database commits; 0 means 100ms."),
    ("backend-batch-limit", INT, "0",
     "Maximum number of changes between two database commits; 0 means 10000."),
    ("max-txn-ops", UINT, "128", "Maximum number of operations in a transaction."),
    ("max-request-bytes", UINT, "1572864", "Maximum size of a request in bytes."),
    ("max-concurrent-streams", UINT32, "4294967295",
     "Maximum number of open streams per client connection."),
    ("grpc-keepalive-min-time", DURATION, "5s", "Minimum time between two pings of a client."),
    ("grpc-keepalive-interval", DURATION, "2h", "Time between pings to a client; 0 disables them."),
    ("grpc-keepalive-timeout", DURATION, "20s",
     "Time to wait for the response to a ping; 0 means no limit."),
    ("socket-reuse-port", BOOL, "false",
     "Let several processes listen on the same port (SO_REUSEPORT).", "socket-options.reuse-port"),
    ("socket-reuse-address", BOOL, "false",
     "Listen on an address in TIME_WAIT (SO_REUSEADDR); always enabled.",
     "socket-options.reuse-address"),
    ("enable-grpc-gateway", BOOL, "true", "Serve the JSON gateway under /v3/."),
    ("raft-read-timeout", DURATION, "5s",
     "Read timeout of peer connections, at least 5s.", NO_FILE_KEY),
    ("raft-write-timeout", DURATION, "5s",
     "Write timeout of peer connections, at least 5s.", NO_FILE_KEY),
    ("memory-mlock", BOOL, "false", "Lock the memory of the process. (no effect)"),
    ("feature-gates", FEATURE_GATES, "",
     f"Feature gates, A=true,B=false. Enabled by default: {_gates_with_default(True)}. "
     f"Disabled by default: {_gates_with_default(False)}."),
)  # fmt: skip

_DISCOVERY = "discovery-config.client."
_define_flags(
    CLUSTERING,
    ("initial-advertise-peer-urls", URLS, "http://localhost:2380",
     "Peer URLs that this member advertises to the other members."),
    ("initial-cluster", STRING, "",
     "Initial members, name=url,name=url. [${name}=<initial-advertise-peer-urls>]"),
    ("initial-cluster-state", one_of("new", "existing"), "new",
     "Start a new cluster or join an existing one."),
    ("initial-cluster-token", STRING, "etcd-cluster",
     "Text that gives a new cluster its own ID, even if another cluster had the same URLs."),
    ("advertise-client-urls", URLS, "http://localhost:2379",
     "Client URLs that this member advertises."),
    ("discovery-token", STRING, "", "Identifies the new cluster at the discovery endpoints.",
     "discovery-config.token"),
    ("discovery-endpoints", STRINGS, "",
     "Endpoints of another cluster, through which the initial members find each other.",
     _DISCOVERY + "endpoints"),
    ("discovery-dial-timeout", DURATION, "2s",
     "Connect timeout for discovery.", _DISCOVERY + "dial-timeout"),
    ("discovery-request-timeout", DURATION, "5s",
     "Request timeout for discovery.", _DISCOVERY + "request-timeout"),
    ("discovery-keepalive-time", DURATION, "2s",
     "Time between pings to the discovery endpoints, at least 10s.", _DISCOVERY + "keepalive-time"),
    ("discovery-keepalive-timeout", DURATION, "6s",
     "Time to wait for a discovery endpoint's response to a ping.",
     _DISCOVERY + "keepalive-timeout"),
    ("discovery-insecure-transport", BOOL, "true",
     "Don't use TLS for discovery endpoints without a scheme.",
     _DISCOVERY + "secure.insecure-transport"),
    ("discovery-insecure-skip-tls-verify", BOOL, "false",
     "Don't verify the certificates of the discovery endpoints.",
     _DISCOVERY + "secure.insecure-skip-tls-verify"),
    ("discovery-cert", STRING, "", "Client certificate for discovery.", _DISCOVERY + "secure.cert"),
    ("discovery-key", STRING, "",
     "Key of the client certificate for discovery.", _DISCOVERY + "secure.key"),
    ("discovery-cacert", STRING, "",
     "CA certificates for discovery.", _DISCOVERY + "secure.cacert"),
    ("discovery-user", STRING, "", "User name for discovery.", _DISCOVERY + "auth.username"),
    ("discovery-password", STRING, "", "Password for discovery.", _DISCOVERY + "auth.password"),
    ("discovery-fallback", one_of("exit", "proxy"), "exit", "Removed. (no effect)", NO_FILE_KEY),
    ("discovery-srv", STRING, "", "DNS domain whose SRV records name the initial members."),
    ("discovery-srv-name", STRING, "",
     "Suffix of the service name in SRV records, as in _etcd-server-SUFFIX._tcp."),
    ("strict-reconfig-check", BOOL, "true",
     "Reject membership changes that would lose the quorum."),
    ("pre-vote", BOOL, "true", "Run a pre-vote before an election."),
    ("auto-compaction-retention", STRING, "0",
     "History to keep: hours, a duration such as 30m, or revisions; 0 disables compaction."),
    ("auto-compaction-retention-min", DURATION, "0s",
     "Shortest history to keep, such as 5m. If it is set, older history is compacted early when "
     "the database nears its quota. (Keydeck only)"),
    ("auto-compaction-mode", STRING, "periodic",
     "How to read --auto-compaction-retention: periodic (a time) or revision (a number of "
     "revisions)."),
    ("max-learners", INT, "1", "Maximum number of learners; must be the same on all members."),
    ("v2-deprecation",
     list_of("write-only", "write-only-skip-check", "write-only-drop-data", "gone"),
     "write-only",
     "With write-only, the member refuses to start if its data has keys of the v2 API. With any "
     "other value, it starts and those keys are lost.",
     NO_FILE_KEY),
)  # fmt: skip

_CLIENT = "client-transport-security."
_PEER = "peer-transport-security."
_define_flags(
    SECURITY,
    ("cert-file", STRING, "", "Server certificate for clients.", _CLIENT + "cert-file"),
    ("key-file", STRING, "", "Key of the server certificate.", _CLIENT + "key-file"),
    ("client-cert-auth", BOOL, "false", "Require client certificates.",
     _CLIENT + "client-cert-auth"),
    ("gateway-cert-auth", BOOL, "false",
     "Let client certificates identify users at the JSON gateway too, and reject web pages. Don't "
     "set it behind a proxy whose certificate names a user. (Keydeck only)"),
    ("client-cert-file", STRING, "",
     "Client certificate of etcd's gateway. Keydeck checks the file but doesn't need it.",
     _CLIENT + "client-cert-file"),
    ("client-key-file", STRING, "",
     "Key of the certificate in --client-cert-file.",
     _CLIENT + "client-key-file"),
    ("client-crl-file", STRING, "",
     "Revoked client certificates, a CRL in PEM or DER format.", _CLIENT + "crl-file"),
    ("client-cert-allowed-hostname", STRINGS, "", "Host names allowed in client certificates.",
     _CLIENT + "allowed-hostname"),
    ("client-cert-allowed-cn", STRINGS, "",
     "Common names allowed in client certificates. etcd has this setting in the config file, but "
     "no flag. (Keydeck only)",
     _CLIENT + "allowed-cn"),
    ("trusted-ca-file", STRING, "",
     "CA certificates for clients; makes client certificates mandatory.",
     _CLIENT + "trusted-ca-file"),
    ("auto-tls", BOOL, "false",
     "Generate a certificate for the client URLs in <data-dir>/fixtures.", _CLIENT + "auto-tls"),
    ("peer-cert-file", STRING, "", "Certificate for peer connections.", _PEER + "cert-file"),
    ("peer-key-file", STRING, "", "Key of the peer certificate.", _PEER + "key-file"),
    ("peer-client-cert-auth", BOOL, "false", "Require client certificates from other members.",
     _PEER + "client-cert-auth"),
    ("peer-client-cert-file", STRING, "", "Client certificate for outgoing peer connections.",
     _PEER + "client-cert-file"),
    ("peer-client-key-file", STRING, "",
     "Key of the certificate in --peer-client-cert-file.",
     _PEER + "client-key-file"),
    ("peer-trusted-ca-file", STRING, "", "CA certificates for members.", _PEER + "trusted-ca-file"),
    ("peer-crl-file", STRING, "",
     "Revoked peer certificates, a CRL in PEM or DER format.", _PEER + "crl-file"),
    ("peer-cert-allowed-cn", STRINGS, "",
     "Common names allowed in peer certificates.", _PEER + "allowed-cn"),
    ("peer-cert-allowed-hostname", STRINGS, "", "Host names allowed in peer certificates.",
     _PEER + "allowed-hostname"),
    ("peer-auto-tls", BOOL, "false",
     "Generate a certificate for the peer URLs in <data-dir>/fixtures.", _PEER + "auto-tls"),
    ("peer-skip-client-san-verification", BOOL, "false",
     "Don't check the address of a member against its certificate.",
     _PEER + "skip-client-san-verification"),
    ("self-signed-cert-validity", UINT, "1", "Validity of generated certificates in years."),
    ("cipher-suites", STRINGS, "",
     "TLS 1.2 cipher suites, IANA names; empty means OpenSSL's default."),
    ("tls-min-version", STRING, "TLS1.2",
     "Minimum TLS version: TLS1.2 or TLS1.3."),
    ("tls-max-version", STRING, "",
     "Maximum TLS version: TLS1.2 or TLS1.3; empty means the newest."),
    ("cors", ORIGINS, "",
     "Origins of the web pages that may use this member, such as https://app.example; * for all."),
    ("host-whitelist", STRINGS, "*", "Host names accepted in HTTP requests without TLS."),
)  # fmt: skip

_define_flags(
    AUTH,
    (
        "auth-token",
        STRING,
        "simple",
        "Type of auth tokens: simple, or JWTs as in jwt,sign-method=RS256,priv-key=FILE. Further "
        "options are pub-key=FILE and ttl=DURATION (5m). All members need the same key.",
    ),
    ("bcrypt-cost", UINT, "10", "Cost of password hashes, 4 to 31."),
    ("auth-token-ttl", UINT, "300", "Seconds until an unused simple token expires."),
)

_define_flags(
    OBSERVABILITY,
    ("enable-pprof", BOOL, "false",
     "Has no effect. Profile a member with py-spy."),
    ("metrics", STRING, "basic",
     "Detail of the metrics: basic, or extensive to add a latency histogram for each method."),
    ("listen-metrics-urls", OPTIONAL_URLS, "",
     "Additional URLs to listen on that serve only metrics and health."),
    ("logger", STRING, "zap", "Logger to use; only zap is supported."),
    ("log-outputs", STRINGS, "default",
     "Where to write the log: default, stdout, stderr, systemd/journal or file paths."),
    ("log-level", STRING, "info", "Minimum log level: debug, info, warn, error, panic or fatal."),
    ("log-format", STRING, "json", "Format of the log: json or console."),
    ("enable-log-rotation", BOOL, "false",
     "Rotate the log file; --log-outputs must contain exactly one file."),
    ("log-rotation-config-json", STRING,
     '{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}',
     "When to rotate the log file; maxsize in MB, maxage in days."),
    ("warning-unary-request-duration", DURATION, "300ms",
     "Log a warning if a request takes longer than this."),
    ("warning-apply-duration", DURATION, "100ms",
     "Log a warning if applying an entry takes longer than this."),
    ("enable-distributed-tracing", BOOL, "false",
     "Send OpenTelemetry traces; Keydeck must be installed with the 'tracing' extra."),
    ("distributed-tracing-address", STRING, "localhost:4317",
     "Address of the collector, OTLP over gRPC."),
    ("distributed-tracing-service-name", STRING, "etcd", "Service name in traces."),
    ("distributed-tracing-instance-id", STRING, "", "Instance ID in traces."),
    ("distributed-tracing-sampling-rate", INT, "0",
     "Number of requests out of a million that are traced."),
)  # fmt: skip

_define_flags(
    OPERATIONS,
    ("corrupt-check-time", DURATION, "0s",
     "Interval between comparisons of all members' data; 0 disables them."),
    ("compact-hash-check-time", DURATION, "1m",
     "Interval between comparisons of compaction hashes."),
    ("compaction-batch-limit", INT, "1000",
     "Number of revisions that a compaction deletes in one batch."),
    ("compaction-sleep-interval", DURATION, "10ms",
     "Interval between two batches of a compaction; at least half of it is a pause."),
    ("watch-progress-notify-interval", DURATION, "10m", "Interval between progress notifications."),
    ("bootstrap-defrag-threshold-megabytes", UINT, "0",
     "Defragment at start if this frees at least this many MB; 0 disables it."),
    ("downgrade-check-time", DURATION, "5s",
     "Interval between checks whether a downgrade is complete."),
    ("config-file", STRING, "",
     "YAML file with the configuration; flags and variables are then ignored.", NO_FILE_KEY),
    ("version", BOOL, "false", "Print the version and exit.", NO_FILE_KEY),
)  # fmt: skip

_define_flags(
    UNSAFE,
    ("force-new-cluster", BOOL, "false",
     "Start a new one-member cluster with the data of this member."),
    ("keep-revisions", BOOL, "false",
     "Keep the revision and the history after --force-new-cluster or etcdutl's restore. If a write "
     "is lost, all clients must then be restarted. (Keydeck only)"),
    ("unsafe-no-fsync", BOOL, "false",
     "Don't sync files; a power failure can lose acknowledged data."),
)  # fmt: skip

_FORMERLY_EXPERIMENTAL = (
    "compact-hash-check-time", "corrupt-check-time", "compaction-batch-limit",
    "compaction-sleep-interval", "peer-skip-client-san-verification",
    "watch-progress-notify-interval", "warning-apply-duration", "warning-unary-request-duration",
    "memory-mlock", "bootstrap-defrag-threshold-megabytes", "snapshot-catchup-entries",
    "downgrade-check-time", "enable-distributed-tracing", "distributed-tracing-address",
    "distributed-tracing-service-name", "distributed-tracing-instance-id",
    "backend-bbolt-freelist-type",
)  # fmt: skip
ALIASES = {f"experimental-{name}": name for name in _FORMERLY_EXPERIMENTAL} | {
    "experimental-snapshot-catch-up-entries": "snapshot-catchup-entries",
    "experimental-distributed-tracing-sampling-rate": "distributed-tracing-sampling-rate",
    "experimental-max-learners": "max-learners",
}
"""Older names of flags. If both names are set, the newer one wins (spec/config.md §2.8)."""

GATE_FLAGS = {
    "experimental-initial-corrupt-check": "InitialCorruptCheck",
    "experimental-compact-hash-check-enabled": "CompactHashCheck",
    "experimental-enable-lease-checkpoint": "LeaseCheckpoint",
    "experimental-enable-lease-checkpoint-persist": "LeaseCheckpointPersist",
    "experimental-txn-mode-write-with-shared-buffer": "TxnModeWriteWithSharedBuffer",
    "experimental-stop-grpc-service-on-defrag": "StopGRPCServiceOnDefrag",
    "experimental-set-member-localaddr": "SetMemberLocalAddr",
}
"""Older flags that are now feature gates."""

_IGNORED = (
    "cluster-active-size", "cluster-remove-delay", "cluster-sync-interval", "config", "force",
    "max-result-buffer", "max-retry-attempts", "peer-heartbeat-interval", "peer-election-timeout",
    "retry-interval", "snapshot", "v", "vv",
)  # fmt: skip
REMOVED = dict.fromkeys(_IGNORED, IGNORED) | {
    "debug": BOOL,
    "discovery": removed(
        "", "v2 discovery was removed, use --discovery-endpoints and --discovery-token"
    ),
    "discovery-proxy": STRING,
    "enable-v2": removed("false", "the v2 API was removed", is_switch=True),
    "experimental-enable-v2v3": STRING,
    "log-package-levels": STRING,
    "proxy": removed("off", "the v2 proxy was removed"),
    "proxy-dial-timeout": UINT,
    "proxy-failure-wait": UINT,
    "proxy-read-timeout": UINT,
    "proxy-refresh-interval": UINT,
    "proxy-write-timeout": UINT,
}
"""Obsolete flags of older releases. They are accepted on the command line unless their value
enables a removed feature (spec/config.md §1)."""


def lookup(name: str) -> Flag | None:
    """Return the definition of the flag called `name`, or None. If `name` is an older alias of a
    flag, the returned definition carries the alias as its name."""
    if name in FLAGS:
        return FLAGS[name]
    if name in ALIASES:
        target = FLAGS[ALIASES[name]]
        return Flag(name, target.group, target.kind, target.default, "", name)
    if name in GATE_FLAGS:
        return Flag(name, OPERATIONS, BOOL, "false", "", name)
    if name in REMOVED:
        return Flag(name, OPERATIONS, REMOVED[name], "", "", NO_FILE_KEY)
    return None


def option_names() -> list[str]:
    """Return the flag names, with aliases, that the environment or a config file can set."""
    return [*FLAGS, *ALIASES, *GATE_FLAGS]
