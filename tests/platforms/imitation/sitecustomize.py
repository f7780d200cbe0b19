"""Makes Python on Linux lack what macOS or Windows lacks.

Put this directory on `PYTHONPATH`, and set `IMITATED_PLATFORM` to `darwin` or `win32`. Only
`labrpc.system` sees that value in `sys.platform`, because other libraries would load the native
code of that system. This finds dependencies on Linux, but not differences between the kernels.
"""

import errno
import fcntl
import os
import resource
import select
import socket
import sys
import time
from importlib.machinery import SourceFileLoader

PLATFORM = os.environ["IMITATED_PLATFORM"]

LINUX_NAMES = {
    os: """
        eventfd fdatasync getxattr listxattr memfd_create pidfd_open pipe2 posix_fadvise
        posix_fallocate removexattr sched_getaffinity sched_setaffinity setxattr waitid
    """,
    fcntl: "F_GETPIPE_SZ F_SETPIPE_SZ",
    resource: "RUSAGE_THREAD prlimit",
    select: "epoll",
    socket: "SO_PEERCRED TCP_CORK TCP_INFO TCP_KEEPIDLE TCP_QUICKACK TCP_USER_TIMEOUT",
    time: "CLOCK_BOOTTIME",
}
UNIX_NAMES = {
    os: """
        O_CLOEXEC O_DIRECTORY O_NOCTTY O_NOFOLLOW chown fchmod fork geteuid pread pwrite
        register_at_fork statvfs
    """,
    select: "PIPE_BUF POLLIN POLLOUT poll",
    time: "CLOCK_MONOTONIC clock_gettime",
}
UNIX_MODULES = ("fcntl", "resource", "termios", "uvloop", "plyvel", "plyvel_next")
LINUX_PATHS = ("/proc/", "/sys/", "/dev/shm/", "/dev/full/")
LINUX_PROGRAMS = {"ip", "nft", "nsenter", "prlimit", "setsid", "strace", "timeout", "unshare"}
MACOS_FILES_MAX = 10240


def remove(names_by_module):
    for module, names in names_by_module.items():
        for name in names.split():
            vars(module).pop(name, None)
            if name in getattr(module, "__all__", ()):
                module.__all__.remove(name)


def check_path(path):
    is_name = isinstance(path, str | bytes | os.PathLike)
    if is_name and f"{os.fsdecode(path)}/".startswith(LINUX_PATHS):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)


def audit(event, arguments):
    if event in ("open", "os.listdir", "os.scandir"):
        check_path(arguments[0])
    elif event == "subprocess.Popen" and os.path.basename(arguments[0]) in LINUX_PROGRAMS:
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), arguments[0])
    elif event == "ctypes.dlsym" and arguments[1] in LINUX_NAMES[os].split():
        raise AttributeError(f"symbol not found: {arguments[1]}")
    elif event == "socket.bind":
        address = arguments[1]
        host = str(address[0] if isinstance(address, tuple) else address)
        if host.startswith(("\0", "127.")) and host != "127.0.0.1":
            raise OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))


def hide_linux():
    remove(LINUX_NAMES)
    if hasattr(os, "process_cpu_count"):  # On Linux, it calls `sched_getaffinity`.
        os.process_cpu_count = os.cpu_count
    import shutil  # It looks for some of those names when it is imported.

    real_stat, real_which = os.stat, shutil.which

    def stat(path, **options):
        check_path(path)
        return real_stat(path, **options)

    def which(program, *arguments, **options):
        return None if program in LINUX_PROGRAMS else real_which(program, *arguments, **options)

    os.stat, shutil.which = stat, which
    for supported in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
        supported.add(stat)
    sys.addaudithook(audit)


def replace_platform_in_system_package():
    real_get_code = SourceFileLoader.get_code

    def get_code(loader, name):
        if not name.startswith("labrpc.system."):
            return real_get_code(loader, name)
        source = loader.get_source(name).replace("sys.platform", repr(PLATFORM))
        return compile(source, loader.path, "exec")

    SourceFileLoader.get_code = get_code


def imitate_macos():
    real_fcntl, real_fsync, real_setrlimit = fcntl.fcntl, os.fsync, resource.setrlimit
    real_getrusage = resource.getrusage
    full_sync = fcntl.F_FULLFSYNC = 51

    def control(descriptor, command, *arguments):
        if command == full_sync:
            return real_fsync(descriptor)
        return real_fcntl(descriptor, command, *arguments)

    def set_limit(kind, limits):
        if kind == resource.RLIMIT_NOFILE and limits[0] > MACOS_FILES_MAX:
            raise ValueError("current limit exceeds maximum limit")
        real_setrlimit(kind, limits)

    def get_usage(who):
        user, system, peak_kib, *others = real_getrusage(who)
        return resource.struct_rusage((user, system, peak_kib * 1024, *others))

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    set_limit(resource.RLIMIT_NOFILE, (min(soft, 256), hard))  # the default in a terminal
    fcntl.fcntl, resource.setrlimit, resource.getrusage = control, set_limit, get_usage
    time.CLOCK_UPTIME_RAW = time.CLOCK_MONOTONIC
    socket.TCP_KEEPALIVE = socket.TCP_KEEPIDLE


def imitate_windows():
    remove(UNIX_NAMES)
    sys.modules.update(dict.fromkeys(UNIX_MODULES))
    os.O_BINARY = 0


{"darwin": imitate_macos, "win32": imitate_windows}[PLATFORM]()
hide_linux()
replace_platform_in_system_package()
