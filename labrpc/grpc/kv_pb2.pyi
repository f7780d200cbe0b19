from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Consistency(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    LINEARIZABLE: _ClassVar[Consistency]
    SPREAD: _ClassVar[Consistency]
    STALE: _ClassVar[Consistency]
    ONE: _ClassVar[Consistency]
    ALL: _ClassVar[Consistency]
LINEARIZABLE: Consistency
SPREAD: Consistency
STALE: Consistency
ONE: Consistency
ALL: Consistency

class GetRequest(_message.Message):
    __slots__ = ("key", "consistency", "max_age_seconds", "session", "with_ttl")
    KEY_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    MAX_AGE_SECONDS_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    WITH_TTL_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    consistency: Consistency
    max_age_seconds: float
    session: str
    with_ttl: bool
    def __init__(self, key: _Optional[bytes] = ..., consistency: _Optional[_Union[Consistency, str]] = ..., max_age_seconds: _Optional[float] = ..., session: _Optional[str] = ..., with_ttl: bool = ...) -> None: ...

class GetReply(_message.Message):
    __slots__ = ("found", "value", "version", "session", "ttl_seconds")
    FOUND_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    TTL_SECONDS_FIELD_NUMBER: _ClassVar[int]
    found: bool
    value: bytes
    version: int
    session: str
    ttl_seconds: float
    def __init__(self, found: bool = ..., value: _Optional[bytes] = ..., version: _Optional[int] = ..., session: _Optional[str] = ..., ttl_seconds: _Optional[float] = ...) -> None: ...

class PutRequest(_message.Message):
    __slots__ = ("key", "value", "if_version", "session", "request_id", "ttl_seconds", "keep_ttl", "consistency")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    IF_VERSION_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    TTL_SECONDS_FIELD_NUMBER: _ClassVar[int]
    KEEP_TTL_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    if_version: int
    session: str
    request_id: str
    ttl_seconds: float
    keep_ttl: bool
    consistency: Consistency
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., if_version: _Optional[int] = ..., session: _Optional[str] = ..., request_id: _Optional[str] = ..., ttl_seconds: _Optional[float] = ..., keep_ttl: bool = ..., consistency: _Optional[_Union[Consistency, str]] = ...) -> None: ...

class PutReply(_message.Message):
    __slots__ = ("version", "session", "kept_by")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    KEPT_BY_FIELD_NUMBER: _ClassVar[int]
    version: int
    session: str
    kept_by: str
    def __init__(self, version: _Optional[int] = ..., session: _Optional[str] = ..., kept_by: _Optional[str] = ...) -> None: ...

class AppendRequest(_message.Message):
    __slots__ = ("key", "value", "session", "request_id", "ttl_seconds", "keep_ttl")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    TTL_SECONDS_FIELD_NUMBER: _ClassVar[int]
    KEEP_TTL_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    session: str
    request_id: str
    ttl_seconds: float
    keep_ttl: bool
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., session: _Optional[str] = ..., request_id: _Optional[str] = ..., ttl_seconds: _Optional[float] = ..., keep_ttl: bool = ...) -> None: ...

class AppendReply(_message.Message):
    __slots__ = ("version", "session")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    version: int
    session: str
    def __init__(self, version: _Optional[int] = ..., session: _Optional[str] = ...) -> None: ...

class DeleteRequest(_message.Message):
    __slots__ = ("key", "session", "if_version", "request_id", "consistency")
    KEY_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    IF_VERSION_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    session: str
    if_version: int
    request_id: str
    consistency: Consistency
    def __init__(self, key: _Optional[bytes] = ..., session: _Optional[str] = ..., if_version: _Optional[int] = ..., request_id: _Optional[str] = ..., consistency: _Optional[_Union[Consistency, str]] = ...) -> None: ...

class DeleteReply(_message.Message):
    __slots__ = ("session", "kept_by")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    KEPT_BY_FIELD_NUMBER: _ClassVar[int]
    session: str
    kept_by: str
    def __init__(self, session: _Optional[str] = ..., kept_by: _Optional[str] = ...) -> None: ...

class BatchRequest(_message.Message):
    __slots__ = ("operations", "session", "request_id")
    OPERATIONS_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    operations: _containers.RepeatedCompositeFieldContainer[BatchOperation]
    session: str
    request_id: str
    def __init__(self, operations: _Optional[_Iterable[_Union[BatchOperation, _Mapping]]] = ..., session: _Optional[str] = ..., request_id: _Optional[str] = ...) -> None: ...

class BatchOperation(_message.Message):
    __slots__ = ("key", "put", "append", "delete", "add", "if_version", "ttl_seconds", "keep_ttl")
    KEY_FIELD_NUMBER: _ClassVar[int]
    PUT_FIELD_NUMBER: _ClassVar[int]
    APPEND_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    ADD_FIELD_NUMBER: _ClassVar[int]
    IF_VERSION_FIELD_NUMBER: _ClassVar[int]
    TTL_SECONDS_FIELD_NUMBER: _ClassVar[int]
    KEEP_TTL_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    put: bytes
    append: bytes
    delete: bool
    add: int
    if_version: int
    ttl_seconds: float
    keep_ttl: bool
    def __init__(self, key: _Optional[bytes] = ..., put: _Optional[bytes] = ..., append: _Optional[bytes] = ..., delete: bool = ..., add: _Optional[int] = ..., if_version: _Optional[int] = ..., ttl_seconds: _Optional[float] = ..., keep_ttl: bool = ...) -> None: ...

class BatchReply(_message.Message):
    __slots__ = ("versions", "session")
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    versions: _containers.RepeatedScalarFieldContainer[int]
    session: str
    def __init__(self, versions: _Optional[_Iterable[int]] = ..., session: _Optional[str] = ...) -> None: ...

class TransactRequest(_message.Message):
    __slots__ = ("checks", "writes", "session")
    CHECKS_FIELD_NUMBER: _ClassVar[int]
    WRITES_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    checks: _containers.RepeatedCompositeFieldContainer[Check]
    writes: _containers.RepeatedCompositeFieldContainer[BatchOperation]
    session: str
    def __init__(self, checks: _Optional[_Iterable[_Union[Check, _Mapping]]] = ..., writes: _Optional[_Iterable[_Union[BatchOperation, _Mapping]]] = ..., session: _Optional[str] = ...) -> None: ...

class Check(_message.Message):
    __slots__ = ("key", "version", "value", "at_least", "there", "range")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    AT_LEAST_FIELD_NUMBER: _ClassVar[int]
    THERE_FIELD_NUMBER: _ClassVar[int]
    RANGE_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    version: int
    value: bytes
    at_least: int
    there: bool
    range: RangeCheck
    def __init__(self, key: _Optional[bytes] = ..., version: _Optional[int] = ..., value: _Optional[bytes] = ..., at_least: _Optional[int] = ..., there: bool = ..., range: _Optional[_Union[RangeCheck, _Mapping]] = ...) -> None: ...

class KeyRange(_message.Message):
    __slots__ = ("prefix", "start", "end")
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    prefix: bytes
    start: bytes
    end: bytes
    def __init__(self, prefix: _Optional[bytes] = ..., start: _Optional[bytes] = ..., end: _Optional[bytes] = ...) -> None: ...

class RangeCheck(_message.Message):
    __slots__ = ("range", "rows")
    RANGE_FIELD_NUMBER: _ClassVar[int]
    ROWS_FIELD_NUMBER: _ClassVar[int]
    range: KeyRange
    rows: _containers.RepeatedCompositeFieldContainer[ListedRow]
    def __init__(self, range: _Optional[_Union[KeyRange, _Mapping]] = ..., rows: _Optional[_Iterable[_Union[ListedRow, _Mapping]]] = ...) -> None: ...

class TransactReply(_message.Message):
    __slots__ = ("versions", "numbers", "session")
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    NUMBERS_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    versions: _containers.RepeatedScalarFieldContainer[int]
    numbers: _containers.RepeatedScalarFieldContainer[int]
    session: str
    def __init__(self, versions: _Optional[_Iterable[int]] = ..., numbers: _Optional[_Iterable[int]] = ..., session: _Optional[str] = ...) -> None: ...

class AddRequest(_message.Message):
    __slots__ = ("key", "number", "session", "ttl_seconds", "keep_ttl")
    KEY_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    TTL_SECONDS_FIELD_NUMBER: _ClassVar[int]
    KEEP_TTL_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    number: int
    session: str
    ttl_seconds: float
    keep_ttl: bool
    def __init__(self, key: _Optional[bytes] = ..., number: _Optional[int] = ..., session: _Optional[str] = ..., ttl_seconds: _Optional[float] = ..., keep_ttl: bool = ...) -> None: ...

class AddReply(_message.Message):
    __slots__ = ("number", "version", "session")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    number: int
    version: int
    session: str
    def __init__(self, number: _Optional[int] = ..., version: _Optional[int] = ..., session: _Optional[str] = ...) -> None: ...

class SnapshotRequest(_message.Message):
    __slots__ = ("keys", "range")
    KEYS_FIELD_NUMBER: _ClassVar[int]
    RANGE_FIELD_NUMBER: _ClassVar[int]
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    range: KeyRange
    def __init__(self, keys: _Optional[_Iterable[bytes]] = ..., range: _Optional[_Union[KeyRange, _Mapping]] = ...) -> None: ...

class SnapshotReply(_message.Message):
    __slots__ = ("rows", "range")
    ROWS_FIELD_NUMBER: _ClassVar[int]
    RANGE_FIELD_NUMBER: _ClassVar[int]
    rows: _containers.RepeatedCompositeFieldContainer[ListedRow]
    range: KeyRange
    def __init__(self, rows: _Optional[_Iterable[_Union[ListedRow, _Mapping]]] = ..., range: _Optional[_Union[KeyRange, _Mapping]] = ...) -> None: ...

class ListRequest(_message.Message):
    __slots__ = ("prefix", "after", "page_token", "limit", "values", "consistency", "max_age_seconds", "session")
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    VALUES_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    MAX_AGE_SECONDS_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    prefix: bytes
    after: bytes
    page_token: str
    limit: int
    values: bool
    consistency: Consistency
    max_age_seconds: float
    session: str
    def __init__(self, prefix: _Optional[bytes] = ..., after: _Optional[bytes] = ..., page_token: _Optional[str] = ..., limit: _Optional[int] = ..., values: bool = ..., consistency: _Optional[_Union[Consistency, str]] = ..., max_age_seconds: _Optional[float] = ..., session: _Optional[str] = ...) -> None: ...

class ListRangeRequest(_message.Message):
    __slots__ = ("prefix", "after", "page_token", "limit", "values", "consistency", "max_age_seconds", "session", "start", "end", "reverse", "delimiter")
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    VALUES_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    MAX_AGE_SECONDS_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    REVERSE_FIELD_NUMBER: _ClassVar[int]
    DELIMITER_FIELD_NUMBER: _ClassVar[int]
    prefix: bytes
    after: bytes
    page_token: str
    limit: int
    values: bool
    consistency: Consistency
    max_age_seconds: float
    session: str
    start: bytes
    end: bytes
    reverse: bool
    delimiter: bytes
    def __init__(self, prefix: _Optional[bytes] = ..., after: _Optional[bytes] = ..., page_token: _Optional[str] = ..., limit: _Optional[int] = ..., values: bool = ..., consistency: _Optional[_Union[Consistency, str]] = ..., max_age_seconds: _Optional[float] = ..., session: _Optional[str] = ..., start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., reverse: bool = ..., delimiter: _Optional[bytes] = ...) -> None: ...

class CountRequest(_message.Message):
    __slots__ = ("prefix", "start", "end", "consistency", "max_age_seconds", "session")
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    MAX_AGE_SECONDS_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    prefix: bytes
    start: bytes
    end: bytes
    consistency: Consistency
    max_age_seconds: float
    session: str
    def __init__(self, prefix: _Optional[bytes] = ..., start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., consistency: _Optional[_Union[Consistency, str]] = ..., max_age_seconds: _Optional[float] = ..., session: _Optional[str] = ...) -> None: ...

class CountReply(_message.Message):
    __slots__ = ("count", "session")
    COUNT_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    count: int
    session: str
    def __init__(self, count: _Optional[int] = ..., session: _Optional[str] = ...) -> None: ...

class ListReply(_message.Message):
    __slots__ = ("rows", "next_page_token", "session")
    ROWS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    rows: _containers.RepeatedCompositeFieldContainer[ListedRow]
    next_page_token: str
    session: str
    def __init__(self, rows: _Optional[_Iterable[_Union[ListedRow, _Mapping]]] = ..., next_page_token: _Optional[str] = ..., session: _Optional[str] = ...) -> None: ...

class ListedRow(_message.Message):
    __slots__ = ("key", "version", "value", "deletion", "is_prefix")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    DELETION_FIELD_NUMBER: _ClassVar[int]
    IS_PREFIX_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    version: int
    value: bytes
    deletion: bool
    is_prefix: bool
    def __init__(self, key: _Optional[bytes] = ..., version: _Optional[int] = ..., value: _Optional[bytes] = ..., deletion: bool = ..., is_prefix: bool = ...) -> None: ...

class WatchRequest(_message.Message):
    __slots__ = ("prefix", "key", "existing")
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    EXISTING_FIELD_NUMBER: _ClassVar[int]
    prefix: bytes
    key: bytes
    existing: bool
    def __init__(self, prefix: _Optional[bytes] = ..., key: _Optional[bytes] = ..., existing: bool = ...) -> None: ...

class WatchReply(_message.Message):
    __slots__ = ("changes", "ready")
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    READY_FIELD_NUMBER: _ClassVar[int]
    changes: _containers.RepeatedCompositeFieldContainer[ChangedKey]
    ready: bool
    def __init__(self, changes: _Optional[_Iterable[_Union[ChangedKey, _Mapping]]] = ..., ready: bool = ...) -> None: ...

class ChangedKey(_message.Message):
    __slots__ = ("key", "value", "version")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    version: int
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., version: _Optional[int] = ...) -> None: ...

class ExpireRequest(_message.Message):
    __slots__ = ("key", "ttl_seconds")
    KEY_FIELD_NUMBER: _ClassVar[int]
    TTL_SECONDS_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    ttl_seconds: float
    def __init__(self, key: _Optional[bytes] = ..., ttl_seconds: _Optional[float] = ...) -> None: ...

class ExpireReply(_message.Message):
    __slots__ = ("found",)
    FOUND_FIELD_NUMBER: _ClassVar[int]
    found: bool
    def __init__(self, found: bool = ...) -> None: ...

class PersistRequest(_message.Message):
    __slots__ = ("key",)
    KEY_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    def __init__(self, key: _Optional[bytes] = ...) -> None: ...

class PersistReply(_message.Message):
    __slots__ = ("found",)
    FOUND_FIELD_NUMBER: _ClassVar[int]
    found: bool
    def __init__(self, found: bool = ...) -> None: ...

class RemainingRequest(_message.Message):
    __slots__ = ("key",)
    KEY_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    def __init__(self, key: _Optional[bytes] = ...) -> None: ...

class RemainingReply(_message.Message):
    __slots__ = ("found", "seconds")
    FOUND_FIELD_NUMBER: _ClassVar[int]
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    found: bool
    seconds: float
    def __init__(self, found: bool = ..., seconds: _Optional[float] = ...) -> None: ...

class RenewRequest(_message.Message):
    __slots__ = ("keys",)
    KEYS_FIELD_NUMBER: _ClassVar[int]
    keys: _containers.RepeatedCompositeFieldContainer[RenewedKey]
    def __init__(self, keys: _Optional[_Iterable[_Union[RenewedKey, _Mapping]]] = ...) -> None: ...

class RenewedKey(_message.Message):
    __slots__ = ("key", "version")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    version: int
    def __init__(self, key: _Optional[bytes] = ..., version: _Optional[int] = ...) -> None: ...

class RenewReply(_message.Message):
    __slots__ = ("gone",)
    GONE_FIELD_NUMBER: _ClassVar[int]
    gone: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, gone: _Optional[_Iterable[bytes]] = ...) -> None: ...

class PutFileRequest(_message.Message):
    __slots__ = ("key", "if_version", "data", "last")
    KEY_FIELD_NUMBER: _ClassVar[int]
    IF_VERSION_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    if_version: int
    data: bytes
    last: bool
    def __init__(self, key: _Optional[bytes] = ..., if_version: _Optional[int] = ..., data: _Optional[bytes] = ..., last: bool = ...) -> None: ...

class PutFileReply(_message.Message):
    __slots__ = ("version", "size", "etag")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    ETAG_FIELD_NUMBER: _ClassVar[int]
    version: int
    size: int
    etag: str
    def __init__(self, version: _Optional[int] = ..., size: _Optional[int] = ..., etag: _Optional[str] = ...) -> None: ...

class GetFileRequest(_message.Message):
    __slots__ = ("key", "offset", "length")
    KEY_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    LENGTH_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    offset: int
    length: int
    def __init__(self, key: _Optional[bytes] = ..., offset: _Optional[int] = ..., length: _Optional[int] = ...) -> None: ...

class GetFileReply(_message.Message):
    __slots__ = ("file", "data")
    FILE_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    file: FileInfo
    data: bytes
    def __init__(self, file: _Optional[_Union[FileInfo, _Mapping]] = ..., data: _Optional[bytes] = ...) -> None: ...

class FileInfo(_message.Message):
    __slots__ = ("size", "etag", "version", "modified")
    SIZE_FIELD_NUMBER: _ClassVar[int]
    ETAG_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    MODIFIED_FIELD_NUMBER: _ClassVar[int]
    size: int
    etag: str
    version: int
    modified: float
    def __init__(self, size: _Optional[int] = ..., etag: _Optional[str] = ..., version: _Optional[int] = ..., modified: _Optional[float] = ...) -> None: ...

class CopiesRequest(_message.Message):
    __slots__ = ("key",)
    KEY_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    def __init__(self, key: _Optional[bytes] = ...) -> None: ...

class CopiesReply(_message.Message):
    __slots__ = ("own", "copies", "seen")
    OWN_FIELD_NUMBER: _ClassVar[int]
    COPIES_FIELD_NUMBER: _ClassVar[int]
    SEEN_FIELD_NUMBER: _ClassVar[int]
    own: ListedRow
    copies: _containers.RepeatedCompositeFieldContainer[ListedRow]
    seen: str
    def __init__(self, own: _Optional[_Union[ListedRow, _Mapping]] = ..., copies: _Optional[_Iterable[_Union[ListedRow, _Mapping]]] = ..., seen: _Optional[str] = ...) -> None: ...

class MergeRequest(_message.Message):
    __slots__ = ("key", "value", "seen")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    SEEN_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    seen: str
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., seen: _Optional[str] = ...) -> None: ...

class MergeReply(_message.Message):
    __slots__ = ("version", "merged")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    MERGED_FIELD_NUMBER: _ClassVar[int]
    version: int
    merged: int
    def __init__(self, version: _Optional[int] = ..., merged: _Optional[int] = ...) -> None: ...

class DeleteManyRequest(_message.Message):
    __slots__ = ("keys",)
    KEYS_FIELD_NUMBER: _ClassVar[int]
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, keys: _Optional[_Iterable[bytes]] = ...) -> None: ...

class DeleteManyReply(_message.Message):
    __slots__ = ("existed",)
    EXISTED_FIELD_NUMBER: _ClassVar[int]
    existed: _containers.RepeatedScalarFieldContainer[bool]
    def __init__(self, existed: _Optional[_Iterable[bool]] = ...) -> None: ...

class DeleteRangeRequest(_message.Message):
    __slots__ = ("prefix", "start", "end", "all_keys", "dry_run")
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    ALL_KEYS_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    prefix: bytes
    start: bytes
    end: bytes
    all_keys: bool
    dry_run: bool
    def __init__(self, prefix: _Optional[bytes] = ..., start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., all_keys: bool = ..., dry_run: bool = ...) -> None: ...

class DeleteRangeReply(_message.Message):
    __slots__ = ("deleted", "done")
    DELETED_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    deleted: int
    done: bool
    def __init__(self, deleted: _Optional[int] = ..., done: bool = ...) -> None: ...

class StatusRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class StatusReply(_message.Message):
    __slots__ = ("node", "cluster", "config_number", "groups", "salt", "protected")
    NODE_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    CONFIG_NUMBER_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    SALT_FIELD_NUMBER: _ClassVar[int]
    PROTECTED_FIELD_NUMBER: _ClassVar[int]
    node: str
    cluster: bytes
    config_number: int
    groups: _containers.RepeatedCompositeFieldContainer[GroupStatus]
    salt: bytes
    protected: bool
    def __init__(self, node: _Optional[str] = ..., cluster: _Optional[bytes] = ..., config_number: _Optional[int] = ..., groups: _Optional[_Iterable[_Union[GroupStatus, _Mapping]]] = ..., salt: _Optional[bytes] = ..., protected: bool = ...) -> None: ...

class GroupStatus(_message.Message):
    __slots__ = ("gid", "role", "leader", "term", "commit", "applied")
    GID_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    gid: int
    role: str
    leader: str
    term: int
    commit: int
    applied: int
    def __init__(self, gid: _Optional[int] = ..., role: _Optional[str] = ..., leader: _Optional[str] = ..., term: _Optional[int] = ..., commit: _Optional[int] = ..., applied: _Optional[int] = ...) -> None: ...
