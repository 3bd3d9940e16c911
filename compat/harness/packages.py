"""Installs pinned versions of the client packages outside the checkout.

The cache directory is `$GYRE_CACHE`, by default `~/.cache/gyre/compat`. Each installation has its own
subdirectory, whose name includes a hash of the file that lists the packages. An installation is therefore
reused until that file changes.
"""

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys

COMPAT_DIR = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
INSTALL_TIMEOUT_SECONDS = 900


def cache_dir():
    """Returns the directory that holds all installations, and creates it if necessary."""
    default = os.path.join(os.path.expanduser("~"), ".cache", "gyre", "compat")
    path = os.environ.get("GYRE_CACHE") or default
    os.makedirs(path, exist_ok=True)
    return path


def python(folder="."):
    """Returns the interpreter of a virtual environment that has the packages of `folder/requirements.txt`."""
    requirements = os.path.join(COMPAT_DIR, folder, "requirements.txt")
    directory = install_dir("python", requirements, f"{sys.version_info.major}.{sys.version_info.minor}")
    interpreter = os.path.join(directory, "bin", "python")

    def install():
        run([sys.executable, "-m", "venv", directory])
        run([interpreter, "-m", "pip", "install", "-q", "--disable-pip-version-check", "-r", requirements])

    install_once(directory, install)
    return interpreter


def node_path(folder="node"):
    """Returns the value for `NODE_PATH`: a `node_modules` directory that has the packages of
    `folder/package.json`.
    """
    manifest = os.path.join(COMPAT_DIR, folder, "package.json")
    directory = install_dir("node", manifest)

    def install():
        os.makedirs(directory, exist_ok=True)
        shutil.copy(manifest, directory)
        run(["npm", "install", "--no-audit", "--no-fund", "--no-package-lock", "--silent"], cwd=directory)

    install_once(directory, install)
    return os.path.join(directory, "node_modules")


def rust_runner():
    """Returns the path of the program that tests the Rust clients (compat/rust). Builds it if necessary."""
    target_dir = os.path.join(cache_dir(), "target")
    manifest = os.path.join(COMPAT_DIR, "rust", "Cargo.toml")
    environment = {**os.environ, "CARGO_TARGET_DIR": target_dir}
    command = ["nice", "-n", "10", "cargo", "build", "-q", "--locked", "--manifest-path", manifest]
    run(command, env=environment, cwd=os.path.join(COMPAT_DIR, "rust"))
    return os.path.join(target_dir, "debug", "gyre-compat")


def install_dir(kind, package_list_path, salt=""):
    """Returns the directory for an installation. Its name consists of `kind`, such as `python`, and a hash of
    the contents of the file at `package_list_path`. `salt` is added to the hash, to separate installations
    that have the same packages but differ otherwise, for example in their Python version.
    """
    with open(package_list_path, "rb") as file:
        digest = hashlib.sha256(file.read() + salt.encode()).hexdigest()[:12]
    return os.path.join(cache_dir(), f"{kind}-{digest}")


def install_once(directory, install):
    """Runs `install` unless `directory` already holds a complete installation. An incomplete installation is
    deleted and redone.
    """
    completion_marker = os.path.join(directory, ".complete")
    os.makedirs(os.path.dirname(directory), exist_ok=True)
    # Without the lock, concurrent test runs would delete each other's incomplete installations.
    with open(f"{directory}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if os.path.exists(completion_marker):
            return
        shutil.rmtree(directory, ignore_errors=True)
        install()
        with open(completion_marker, "w") as file:
            file.write("")


def run(command, **options):
    """Runs an installer command. If it fails, raises an error with the end of its output."""
    result = subprocess.run(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=INSTALL_TIMEOUT_SECONDS, **options
    )
    if result.returncode != 0:
        output_tail = result.stdout.decode(errors="replace")[-2000:]
        raise RuntimeError(f"{' '.join(command)} exited with status {result.returncode}:\n{output_tail}")
