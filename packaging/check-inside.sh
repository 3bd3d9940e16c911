#!/usr/bin/env bash
# What check.sh runs in the system that it has booted.
set -euo pipefail
cd /check
exec >log 2>&1
trap 'journalctl --no-pager -u gyre' ERR
set -x

# Waits until the node gives the first argument as its answer to the others.
answers() {
  for _ in $(seq 300); do
    [ "$(redis-cli "${@:2}")" != "$1" ] || return 0
    sleep 0.1
  done
  return 1
}
unit() { systemctl show --value -p "$1" gyre; }

: Install
dpkg -i gyre_*-1_*.deb
[ "$(unit ActiveState)" = inactive ]
[ "$(stat -c '%U %a' /etc/gyre/gyre.toml)" = 'gyre 640' ]
systemd-analyze verify gyre.service
man gyre-restore | grep resurrection
bash -c '. /usr/share/bash-completion/completions/gyre.bash && complete -p gyre'
systemctl enable --now gyre
gyre status
[ "$(stat -c %U "/proc/$(unit MainPID)")" = gyre ]

: What hardening could break
answers OK set key value
answers 7 eval 'return 7' 0
answers OK config set timeout 77
answers OK config rewrite
gyre backup backups

: A crash
kill -9 "$(unit MainPID)"
answers value get key

: Upgrade
before=$(unit MainPID)
dpkg -i gyre_*-2_*.deb
[ "$(unit MainPID)" = "$before" ]
systemctl restart gyre
answers value get key
answers $'timeout\n77' config get timeout

: Remove
before=$(unit MainPID)
dpkg --remove gyre
[ ! -e "/proc/$before" ]
[ ! -e /usr/bin/gyre ]
[ -e /etc/gyre/gyre.toml ]
dpkg --purge gyre
[ -z "$(find /etc -name 'gyre*')" ]

: The tarball, with the data that has stayed
tar -xf gyre-*.tar.gz -C /usr/local --strip-components=1
hash -r
install -Dm644 -t /etc/gyre /usr/local/share/gyre/gyre.toml
systemctl enable --now /usr/local/share/gyre/gyre.service
answers value get key
systemctl stop gyre

: The files of the image, as its user and as process 1
mkdir -p image/proc image/dev
tar -xf image.tar -C image
mount --rbind /dev image/dev
GYRE_DIR=/data unshare --pid --fork --mount-proc --root image --setuid 65532 --setgid 65532 /usr/bin/gyre server &
answers OK set other value
answers 7 eval 'pcall(error) return 7' 0
echo '127.0.0.1 node' >image/etc/hosts
echo 'hosts: elsewhere' >image/etc/nsswitch.conf
chroot image gyre status --host node
gyre restore backups
answers value get key
read -r node <<<"$(cat "/proc/$!/task/$!/children")"
kill -TERM "$node"
wait $!

touch passed
