#!/usr/bin/env bash
# The package tests. check.sh boots a Debian container, and runs this script inside it. Lines that start with
# `:` do nothing: they are section headings, which `set -x` prints to the log.
set -euo pipefail
cd /check
exec >log 2>&1
trap 'journalctl --no-pager -u gyre' ERR
set -x

# expect_reply REPLY COMMAND...: retries the command for up to 30 s, until the node returns REPLY.
expect_reply() {
  for _ in $(seq 300); do
    [ "$(redis-cli "${@:2}")" != "$1" ] || return 0
    sleep 0.1
  done
  return 1
}
unit_property() { systemctl show --value -p "$1" gyre; }

: Install
dpkg -i gyre_*-1_*.deb
[ "$(unit_property ActiveState)" = inactive ]
[ "$(stat -c '%U %a' /etc/gyre/gyre.toml)" = 'gyre 640' ]
systemd-analyze verify gyre.service
# Check that the manual pages are installed, by searching one of them for its option `--allow-resurrection`.
man gyre-restore | grep resurrection
bash -c '. /usr/share/bash-completion/completions/gyre.bash && complete -p gyre'
systemctl enable --now gyre
gyre status
[ "$(stat -c %U "/proc/$(unit_property MainPID)")" = gyre ]

: Test the features that the systemd sandbox could break
expect_reply OK set key value
expect_reply 7 eval 'return 7' 0
expect_reply OK config set timeout 77
expect_reply OK config rewrite
gyre backup backups

: Restart after a crash
kill -9 "$(unit_property MainPID)"
expect_reply value get key

: Upgrade, which must not restart the running node
pid_before=$(unit_property MainPID)
dpkg -i gyre_*-2_*.deb
[ "$(unit_property MainPID)" = "$pid_before" ]
systemctl restart gyre
expect_reply value get key
expect_reply $'timeout\n77' config get timeout

: Remove
pid_before=$(unit_property MainPID)
dpkg --remove gyre
[ ! -e "/proc/$pid_before" ]
[ ! -e /usr/bin/gyre ]
[ -e /etc/gyre/gyre.toml ]
dpkg --purge gyre
[ -z "$(find /etc -name 'gyre*')" ]

: Install the tarball, and reuse the data that the removed .deb left behind
tar -xf gyre-*.tar.gz -C /usr/local --strip-components=1
hash -r
install -Dm644 -t /etc/gyre /usr/local/share/gyre/gyre.toml
systemctl enable --now /usr/local/share/gyre/gyre.service
expect_reply value get key
systemctl stop gyre

: Run the binary from the container image, as PID 1 and with the unprivileged user ID of the image
mkdir -p image/proc image/dev
tar -xf image.tar -C image
mount --rbind /dev image/dev
GYRE_DIR=/data unshare --pid --fork --mount-proc --root image --setuid 65532 --setgid 65532 /usr/bin/gyre server &
expect_reply OK set other value
expect_reply 7 eval 'pcall(error) return 7' 0
# The static binary must resolve host names even if nsswitch.conf lists an unknown lookup service, here
# `elsewhere`. packaging/names.c makes that possible.
echo '127.0.0.1 node' >image/etc/hosts
echo 'hosts: elsewhere' >image/etc/nsswitch.conf
chroot image gyre status --host node
gyre restore backups
expect_reply value get key
# The node is the only child process of `unshare`. It must exit cleanly on SIGTERM.
read -r node_pid <<<"$(cat "/proc/$!/task/$!/children")"
kill -TERM "$node_pid"
wait $!

# This file tells check.sh that all tests have passed.
touch passed
