"""Updates a transport's address book from the controller's directory."""

from labrpc.address_book import AddressBook
from shardctrler.types import Directory


def record_addresses(book: AddressBook, directory: Directory) -> None:
    """Update the book, unless it already has this directory or a newer one.

    An address can have several nodes: a lost node stays registered until it is forgotten, and its
    replacement may use the same address.
    """
    if not book.is_older_than(directory.version):
        return
    nodes: dict[str, list[str]] = {}
    for node, addresses in directory.nodes.items():
        for address in (addresses.client, addresses.peer):
            nodes.setdefault(address, []).append(node)
    for gid in directory.groups:
        for member in directory.members(gid):
            nodes.setdefault(member.address, []).append(member.node)
    book.update(directory.version, {at: frozenset(found) for at, found in nodes.items() if at})
