from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Notice(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    HEARTBEAT: _ClassVar[Notice]
    JOINED: _ClassVar[Notice]
    LEFT: _ClassVar[Notice]
    CRASHED: _ClassVar[Notice]
HEARTBEAT: Notice
JOINED: Notice
LEFT: Notice
CRASHED: Notice

class ModelId(_message.Message):
    __slots__ = ("round", "slot", "node", "kind")
    ROUND_FIELD_NUMBER: _ClassVar[int]
    SLOT_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    round: int
    slot: int
    node: int
    kind: str
    def __init__(self, round: _Optional[int] = ..., slot: _Optional[int] = ..., node: _Optional[int] = ..., kind: _Optional[str] = ...) -> None: ...

class Tensor(_message.Message):
    __slots__ = ("name", "dtype", "shape")
    NAME_FIELD_NUMBER: _ClassVar[int]
    DTYPE_FIELD_NUMBER: _ClassVar[int]
    SHAPE_FIELD_NUMBER: _ClassVar[int]
    name: str
    dtype: str
    shape: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, name: _Optional[str] = ..., dtype: _Optional[str] = ..., shape: _Optional[_Iterable[int]] = ...) -> None: ...

class Header(_message.Message):
    __slots__ = ("nbytes", "tensors", "chunk_bytes", "crc32", "metadata")
    class MetadataEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    NBYTES_FIELD_NUMBER: _ClassVar[int]
    TENSORS_FIELD_NUMBER: _ClassVar[int]
    CHUNK_BYTES_FIELD_NUMBER: _ClassVar[int]
    CRC32_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    nbytes: int
    tensors: _containers.RepeatedCompositeFieldContainer[Tensor]
    chunk_bytes: int
    crc32: _containers.RepeatedScalarFieldContainer[int]
    metadata: _containers.ScalarMap[str, str]
    def __init__(self, nbytes: _Optional[int] = ..., tensors: _Optional[_Iterable[_Union[Tensor, _Mapping]]] = ..., chunk_bytes: _Optional[int] = ..., crc32: _Optional[_Iterable[int]] = ..., metadata: _Optional[_Mapping[str, str]] = ...) -> None: ...

class FetchRequest(_message.Message):
    __slots__ = ("protocol", "training", "id", "requester", "segment", "silence_s", "run", "nonce", "token", "challenge", "oldest", "members_version", "room", "was_fast")
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    TRAINING_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    REQUESTER_FIELD_NUMBER: _ClassVar[int]
    SEGMENT_FIELD_NUMBER: _ClassVar[int]
    SILENCE_S_FIELD_NUMBER: _ClassVar[int]
    RUN_FIELD_NUMBER: _ClassVar[int]
    NONCE_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    CHALLENGE_FIELD_NUMBER: _ClassVar[int]
    OLDEST_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_VERSION_FIELD_NUMBER: _ClassVar[int]
    ROOM_FIELD_NUMBER: _ClassVar[int]
    WAS_FAST_FIELD_NUMBER: _ClassVar[int]
    protocol: int
    training: str
    id: ModelId
    requester: int
    segment: str
    silence_s: float
    run: bytes
    nonce: bytes
    token: bytes
    challenge: bytes
    oldest: int
    members_version: int
    room: int
    was_fast: bool
    def __init__(self, protocol: _Optional[int] = ..., training: _Optional[str] = ..., id: _Optional[_Union[ModelId, _Mapping]] = ..., requester: _Optional[int] = ..., segment: _Optional[str] = ..., silence_s: _Optional[float] = ..., run: _Optional[bytes] = ..., nonce: _Optional[bytes] = ..., token: _Optional[bytes] = ..., challenge: _Optional[bytes] = ..., oldest: _Optional[int] = ..., members_version: _Optional[int] = ..., room: _Optional[int] = ..., was_fast: bool = ...) -> None: ...

class ProbeRequest(_message.Message):
    __slots__ = ("protocol", "training", "requester", "holder", "run", "nonce", "token", "address", "members_version")
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    TRAINING_FIELD_NUMBER: _ClassVar[int]
    REQUESTER_FIELD_NUMBER: _ClassVar[int]
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    RUN_FIELD_NUMBER: _ClassVar[int]
    NONCE_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_VERSION_FIELD_NUMBER: _ClassVar[int]
    protocol: int
    training: str
    requester: int
    holder: int
    run: bytes
    nonce: bytes
    token: bytes
    address: str
    members_version: int
    def __init__(self, protocol: _Optional[int] = ..., training: _Optional[str] = ..., requester: _Optional[int] = ..., holder: _Optional[int] = ..., run: _Optional[bytes] = ..., nonce: _Optional[bytes] = ..., token: _Optional[bytes] = ..., address: _Optional[str] = ..., members_version: _Optional[int] = ...) -> None: ...

class ProbeReply(_message.Message):
    __slots__ = ("version", "protocol", "known", "kind", "reason")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    KNOWN_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    version: str
    protocol: int
    known: bool
    kind: str
    reason: str
    def __init__(self, version: _Optional[str] = ..., protocol: _Optional[int] = ..., known: bool = ..., kind: _Optional[str] = ..., reason: _Optional[str] = ...) -> None: ...

class Envelope(_message.Message):
    __slots__ = ("call", "visit", "sealed", "notice")
    CALL_FIELD_NUMBER: _ClassVar[int]
    VISIT_FIELD_NUMBER: _ClassVar[int]
    SEALED_FIELD_NUMBER: _ClassVar[int]
    NOTICE_FIELD_NUMBER: _ClassVar[int]
    call: DeskCall
    visit: DeskVisit
    sealed: bytes
    notice: Notice
    def __init__(self, call: _Optional[_Union[DeskCall, _Mapping]] = ..., visit: _Optional[_Union[DeskVisit, _Mapping]] = ..., sealed: _Optional[bytes] = ..., notice: _Optional[_Union[Notice, str]] = ...) -> None: ...

class DeskCall(_message.Message):
    __slots__ = ("protocol", "desk", "attempt", "signature")
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    DESK_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    protocol: int
    desk: bytes
    attempt: int
    signature: bytes
    def __init__(self, protocol: _Optional[int] = ..., desk: _Optional[bytes] = ..., attempt: _Optional[int] = ..., signature: _Optional[bytes] = ...) -> None: ...

class DeskVisit(_message.Message):
    __slots__ = ("desk", "client", "number", "server", "tickets")
    DESK_FIELD_NUMBER: _ClassVar[int]
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    SERVER_FIELD_NUMBER: _ClassVar[int]
    TICKETS_FIELD_NUMBER: _ClassVar[int]
    desk: bytes
    client: bytes
    number: int
    server: str
    tickets: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, desk: _Optional[bytes] = ..., client: _Optional[bytes] = ..., number: _Optional[int] = ..., server: _Optional[str] = ..., tickets: _Optional[_Iterable[bytes]] = ...) -> None: ...

class LeaveRequest(_message.Message):
    __slots__ = ("desk", "client", "visit", "for_good")
    DESK_FIELD_NUMBER: _ClassVar[int]
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    VISIT_FIELD_NUMBER: _ClassVar[int]
    FOR_GOOD_FIELD_NUMBER: _ClassVar[int]
    desk: bytes
    client: bytes
    visit: int
    for_good: bool
    def __init__(self, desk: _Optional[bytes] = ..., client: _Optional[bytes] = ..., visit: _Optional[int] = ..., for_good: bool = ...) -> None: ...

class LeaveReply(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class State(_message.Message):
    __slots__ = ("started", "round", "waiting", "working_s", "busy")
    STARTED_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    WORKING_S_FIELD_NUMBER: _ClassVar[int]
    BUSY_FIELD_NUMBER: _ClassVar[int]
    started: bool
    round: int
    waiting: bool
    working_s: float
    busy: bool
    def __init__(self, started: bool = ..., round: _Optional[int] = ..., waiting: bool = ..., working_s: _Optional[float] = ..., busy: bool = ...) -> None: ...

class Absent(_message.Message):
    __slots__ = ("kind", "reason")
    KIND_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    kind: str
    reason: str
    def __init__(self, kind: _Optional[str] = ..., reason: _Optional[str] = ...) -> None: ...

class FetchFrame(_message.Message):
    __slots__ = ("not_ready", "absent", "header", "challenge", "known_missing", "state", "direct")
    class KnownMissingEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: str
        def __init__(self, key: _Optional[int] = ..., value: _Optional[str] = ...) -> None: ...
    NOT_READY_FIELD_NUMBER: _ClassVar[int]
    ABSENT_FIELD_NUMBER: _ClassVar[int]
    HEADER_FIELD_NUMBER: _ClassVar[int]
    CHALLENGE_FIELD_NUMBER: _ClassVar[int]
    KNOWN_MISSING_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    DIRECT_FIELD_NUMBER: _ClassVar[int]
    not_ready: State
    absent: Absent
    header: Header
    challenge: bytes
    known_missing: _containers.ScalarMap[int, str]
    state: State
    direct: bool
    def __init__(self, not_ready: _Optional[_Union[State, _Mapping]] = ..., absent: _Optional[_Union[Absent, _Mapping]] = ..., header: _Optional[_Union[Header, _Mapping]] = ..., challenge: _Optional[bytes] = ..., known_missing: _Optional[_Mapping[int, str]] = ..., state: _Optional[_Union[State, _Mapping]] = ..., direct: bool = ...) -> None: ...

class DescribeRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class DescribeReply(_message.Message):
    __slots__ = ("address", "version", "protocol", "tls", "certfile", "keyfile", "ca_certfile", "save_models", "failed_writes", "certificate", "closed", "direct", "has_store", "max_bytes", "authority")
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    TLS_FIELD_NUMBER: _ClassVar[int]
    CERTFILE_FIELD_NUMBER: _ClassVar[int]
    KEYFILE_FIELD_NUMBER: _ClassVar[int]
    CA_CERTFILE_FIELD_NUMBER: _ClassVar[int]
    SAVE_MODELS_FIELD_NUMBER: _ClassVar[int]
    FAILED_WRITES_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_FIELD_NUMBER: _ClassVar[int]
    CLOSED_FIELD_NUMBER: _ClassVar[int]
    DIRECT_FIELD_NUMBER: _ClassVar[int]
    HAS_STORE_FIELD_NUMBER: _ClassVar[int]
    MAX_BYTES_FIELD_NUMBER: _ClassVar[int]
    AUTHORITY_FIELD_NUMBER: _ClassVar[int]
    address: str
    version: str
    protocol: int
    tls: bool
    certfile: str
    keyfile: str
    ca_certfile: str
    save_models: str
    failed_writes: int
    certificate: str
    closed: bool
    direct: bool
    has_store: bool
    max_bytes: int
    authority: str
    def __init__(self, address: _Optional[str] = ..., version: _Optional[str] = ..., protocol: _Optional[int] = ..., tls: bool = ..., certfile: _Optional[str] = ..., keyfile: _Optional[str] = ..., ca_certfile: _Optional[str] = ..., save_models: _Optional[str] = ..., failed_writes: _Optional[int] = ..., certificate: _Optional[str] = ..., closed: bool = ..., direct: bool = ..., has_store: bool = ..., max_bytes: _Optional[int] = ..., authority: _Optional[str] = ...) -> None: ...

class OpenRequest(_message.Message):
    __slots__ = ("training", "key", "addresses", "segment", "final", "resumed", "run_no", "checkpoint", "num_slots", "tickets", "members", "kept_round", "dropped_order")
    TRAINING_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    SEGMENT_FIELD_NUMBER: _ClassVar[int]
    FINAL_FIELD_NUMBER: _ClassVar[int]
    RESUMED_FIELD_NUMBER: _ClassVar[int]
    RUN_NO_FIELD_NUMBER: _ClassVar[int]
    CHECKPOINT_FIELD_NUMBER: _ClassVar[int]
    NUM_SLOTS_FIELD_NUMBER: _ClassVar[int]
    TICKETS_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    KEPT_ROUND_FIELD_NUMBER: _ClassVar[int]
    DROPPED_ORDER_FIELD_NUMBER: _ClassVar[int]
    training: str
    key: bytes
    addresses: _containers.RepeatedScalarFieldContainer[str]
    segment: str
    final: bool
    resumed: int
    run_no: int
    checkpoint: int
    num_slots: int
    tickets: _containers.RepeatedScalarFieldContainer[bytes]
    members: Membership
    kept_round: int
    dropped_order: int
    def __init__(self, training: _Optional[str] = ..., key: _Optional[bytes] = ..., addresses: _Optional[_Iterable[str]] = ..., segment: _Optional[str] = ..., final: bool = ..., resumed: _Optional[int] = ..., run_no: _Optional[int] = ..., checkpoint: _Optional[int] = ..., num_slots: _Optional[int] = ..., tickets: _Optional[_Iterable[bytes]] = ..., members: _Optional[_Union[Membership, _Mapping]] = ..., kept_round: _Optional[int] = ..., dropped_order: _Optional[int] = ...) -> None: ...

class Membership(_message.Message):
    __slots__ = ("version", "certificates", "removed")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATES_FIELD_NUMBER: _ClassVar[int]
    REMOVED_FIELD_NUMBER: _ClassVar[int]
    version: int
    certificates: _containers.RepeatedScalarFieldContainer[str]
    removed: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, version: _Optional[int] = ..., certificates: _Optional[_Iterable[str]] = ..., removed: _Optional[_Iterable[int]] = ...) -> None: ...

class DiagnoseRequest(_message.Message):
    __slots__ = ("training", "node", "within_s", "tickets", "direct")
    TRAINING_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    WITHIN_S_FIELD_NUMBER: _ClassVar[int]
    TICKETS_FIELD_NUMBER: _ClassVar[int]
    DIRECT_FIELD_NUMBER: _ClassVar[int]
    training: str
    node: int
    within_s: float
    tickets: _containers.RepeatedScalarFieldContainer[bytes]
    direct: bool
    def __init__(self, training: _Optional[str] = ..., node: _Optional[int] = ..., within_s: _Optional[float] = ..., tickets: _Optional[_Iterable[bytes]] = ..., direct: bool = ...) -> None: ...

class DiagnoseReply(_message.Message):
    __slots__ = ("reason",)
    REASON_FIELD_NUMBER: _ClassVar[int]
    reason: str
    def __init__(self, reason: _Optional[str] = ...) -> None: ...

class AttachRequest(_message.Message):
    __slots__ = ("failure", "open", "node", "first", "last", "readers", "may_repeat")
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    OPEN_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    FIRST_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    READERS_FIELD_NUMBER: _ClassVar[int]
    MAY_REPEAT_FIELD_NUMBER: _ClassVar[int]
    failure: str
    open: OpenRequest
    node: int
    first: int
    last: int
    readers: _containers.RepeatedScalarFieldContainer[int]
    may_repeat: bool
    def __init__(self, failure: _Optional[str] = ..., open: _Optional[_Union[OpenRequest, _Mapping]] = ..., node: _Optional[int] = ..., first: _Optional[int] = ..., last: _Optional[int] = ..., readers: _Optional[_Iterable[int]] = ..., may_repeat: bool = ...) -> None: ...

class Attached(_message.Message):
    __slots__ = ("attachment", "peer", "max_bytes", "known_missing", "gateway")
    class KnownMissingEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: str
        def __init__(self, key: _Optional[int] = ..., value: _Optional[str] = ...) -> None: ...
    ATTACHMENT_FIELD_NUMBER: _ClassVar[int]
    PEER_FIELD_NUMBER: _ClassVar[int]
    MAX_BYTES_FIELD_NUMBER: _ClassVar[int]
    KNOWN_MISSING_FIELD_NUMBER: _ClassVar[int]
    GATEWAY_FIELD_NUMBER: _ClassVar[int]
    attachment: int
    peer: DescribeReply
    max_bytes: int
    known_missing: _containers.ScalarMap[int, str]
    gateway: str
    def __init__(self, attachment: _Optional[int] = ..., peer: _Optional[_Union[DescribeReply, _Mapping]] = ..., max_bytes: _Optional[int] = ..., known_missing: _Optional[_Mapping[int, str]] = ..., gateway: _Optional[str] = ...) -> None: ...

class WaitRequest(_message.Message):
    __slots__ = ("attachment", "waiting")
    ATTACHMENT_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    attachment: int
    waiting: bool
    def __init__(self, attachment: _Optional[int] = ..., waiting: bool = ...) -> None: ...

class WaitReply(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class PublishHeader(_message.Message):
    __slots__ = ("training", "id", "readers", "header", "keep", "run", "replaces")
    TRAINING_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    READERS_FIELD_NUMBER: _ClassVar[int]
    HEADER_FIELD_NUMBER: _ClassVar[int]
    KEEP_FIELD_NUMBER: _ClassVar[int]
    RUN_FIELD_NUMBER: _ClassVar[int]
    REPLACES_FIELD_NUMBER: _ClassVar[int]
    training: str
    id: ModelId
    readers: _containers.RepeatedScalarFieldContainer[int]
    header: Header
    keep: bool
    run: bytes
    replaces: _containers.RepeatedCompositeFieldContainer[ModelId]
    def __init__(self, training: _Optional[str] = ..., id: _Optional[_Union[ModelId, _Mapping]] = ..., readers: _Optional[_Iterable[int]] = ..., header: _Optional[_Union[Header, _Mapping]] = ..., keep: bool = ..., run: _Optional[bytes] = ..., replaces: _Optional[_Iterable[_Union[ModelId, _Mapping]]] = ...) -> None: ...

class Checksums(_message.Message):
    __slots__ = ("crc32", "starts")
    CRC32_FIELD_NUMBER: _ClassVar[int]
    STARTS_FIELD_NUMBER: _ClassVar[int]
    crc32: _containers.RepeatedScalarFieldContainer[int]
    starts: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, crc32: _Optional[_Iterable[int]] = ..., starts: _Optional[_Iterable[int]] = ...) -> None: ...

class PublishFrame(_message.Message):
    __slots__ = ("header", "checksums")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    CHECKSUMS_FIELD_NUMBER: _ClassVar[int]
    header: PublishHeader
    checksums: Checksums
    def __init__(self, header: _Optional[_Union[PublishHeader, _Mapping]] = ..., checksums: _Optional[_Union[Checksums, _Mapping]] = ...) -> None: ...

class Publications(_message.Message):
    __slots__ = ("headers", "checksums", "open_files")
    HEADERS_FIELD_NUMBER: _ClassVar[int]
    CHECKSUMS_FIELD_NUMBER: _ClassVar[int]
    OPEN_FILES_FIELD_NUMBER: _ClassVar[int]
    headers: _containers.RepeatedCompositeFieldContainer[PublishHeader]
    checksums: _containers.RepeatedCompositeFieldContainer[Checksums]
    open_files: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, headers: _Optional[_Iterable[_Union[PublishHeader, _Mapping]]] = ..., checksums: _Optional[_Iterable[_Union[Checksums, _Mapping]]] = ..., open_files: _Optional[_Iterable[str]] = ...) -> None: ...

class PublishReply(_message.Message):
    __slots__ = ("paths", "offsets", "mean")
    PATHS_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    MEAN_FIELD_NUMBER: _ClassVar[int]
    paths: _containers.RepeatedScalarFieldContainer[str]
    offsets: _containers.RepeatedScalarFieldContainer[int]
    mean: str
    def __init__(self, paths: _Optional[_Iterable[str]] = ..., offsets: _Optional[_Iterable[int]] = ..., mean: _Optional[str] = ...) -> None: ...

class ReportMissingRequest(_message.Message):
    __slots__ = ("training", "segment", "missing", "found", "run")
    class MissingEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: str
        def __init__(self, key: _Optional[int] = ..., value: _Optional[str] = ...) -> None: ...
    TRAINING_FIELD_NUMBER: _ClassVar[int]
    SEGMENT_FIELD_NUMBER: _ClassVar[int]
    MISSING_FIELD_NUMBER: _ClassVar[int]
    FOUND_FIELD_NUMBER: _ClassVar[int]
    RUN_FIELD_NUMBER: _ClassVar[int]
    training: str
    segment: str
    missing: _containers.ScalarMap[int, str]
    found: _containers.RepeatedScalarFieldContainer[int]
    run: bytes
    def __init__(self, training: _Optional[str] = ..., segment: _Optional[str] = ..., missing: _Optional[_Mapping[int, str]] = ..., found: _Optional[_Iterable[int]] = ..., run: _Optional[bytes] = ...) -> None: ...

class ReportMissingReply(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...
