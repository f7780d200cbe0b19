"""The codes by which JSON output and traces name exceptions."""

from typing import Final

RELEASED_CODES: Final = {
    "ConnectionDropped": "Dropped",
    "FileExists": "FileIsThere",
    "GroupExistsElsewhere": "GroupIsElsewhere",
    "IdempotencyKeyReused": "RequestNameReused",
    "InsufficientSpace": "NoRoom",
    "InvalidCredentials": "WrongLogin",
    "PermissionDenied": "NotAllowed",
    "SiblingsChanged": "NotAllSeen",
    "TargetNotFound": "NoSuchThing",
    "TooFewReplicas": "TooFewCopies",
    "TooManyIdempotencyKeys": "NamesFull",
    "Unauthenticated": "NotLoggedIn",
    "UnknownBackupFormat": "BackupNewer",
}
"""Scripts and dashboards compare codes, so a renamed class keeps its former name as its code."""


def error_code(kind: type[BaseException]) -> str:
    return RELEASED_CODES.get(kind.__name__, kind.__name__)
