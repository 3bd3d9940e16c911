"""Client packages, installed at pinned versions outside the checkout.

The cache directory is `$GYRE_CACHE`, by default `~/.cache/gyre/compat`. An installation is named after a
hash of its requirements, so a changed pin makes a new one and an unchanged pin costs nothing.
"""

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys

HERE = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
INSTALL_SECONDS = 900


def cache():
    """The directory that keeps installations; made if missing."""
    default = os.path.join(os.path.expanduser("~"), ".cache", "gyre", "compat")
    path = os.environ.get("GYRE_CACHE") or default
    os.makedirs(path, exist_ok=True)
    return path


def python(folder="."):
    """The interpreter of a virtual environment that holds `requirements.txt` of a folder."""
    requirements = os.path.join(HERE, folder, "requirements.txt")
    home = home_of("python", requirements, f"{sys.version_info.major}.{sys.version_info.minor}")
    interpreter = os.path.join(home, "bin", "python")

    def install():
        run([sys.executable, "-m", "venv", home])
        run([interpreter, "-m", "pip", "install", "-q", "--disable-pip-version-check", "-r", requirements])

    once(home, install)
    return interpreter


def node_path(folder="node"):
    """A `node_modules` directory that holds `package.json` of a folder; for `NODE_PATH`."""
    manifest = os.path.join(HERE, folder, "package.json")
    home = home_of("node", manifest)

    def install():
        os.makedirs(home, exist_ok=True)
        shutil.copy(manifest, home)
        run(["npm", "install", "--no-audit", "--no-fund", "--no-package-lock", "--silent"], cwd=home)

    once(home, install)
    return os.path.join(home, "node_modules")


def rust_runner():
    """The path of the built Rust runner; cargo decides whether anything is to be done."""
    target = os.path.join(cache(), "target")
    manifest = os.path.join(HERE, "rust", "Cargo.toml")
    environment = {**os.environ, "CARGO_TARGET_DIR": target}
    command = ["nice", "-n", "10", "cargo", "build", "-q", "--locked", "--manifest-path", manifest]
    run(command, env=environment, cwd=os.path.join(HERE, "rust"))
    return os.path.join(target, "debug", "gyre-compat")


def home_of(kind, requirements, salt=""):
    """Where an installation of `kind` is: another place after each change of the file `requirements`."""
    with open(requirements, "rb") as file:
        digest = hashlib.sha256(file.read() + salt.encode()).hexdigest()[:12]
    return os.path.join(cache(), f"{kind}-{digest}")


def once(home, install):
    """Runs `install` unless it has completed before; a half-made installation is made anew."""
    stamp = os.path.join(home, ".complete")
    os.makedirs(os.path.dirname(home), exist_ok=True)
    # Two runs side by side would each throw away what the other has begun.
    with open(f"{home}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if os.path.exists(stamp):
            return
        shutil.rmtree(home, ignore_errors=True)
        install()
        with open(stamp, "w") as file:
            file.write("")


def run(command, **options):
    """Runs an installer; raises with the end of what it said if it fails."""
    done = subprocess.run(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=INSTALL_SECONDS, **options
    )
    if done.returncode != 0:
        tail = done.stdout.decode(errors="replace")[-2000:]
        raise RuntimeError(f"{' '.join(command)} ended with {done.returncode}:\n{tail}")
