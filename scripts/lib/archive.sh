# shellcheck shell=bash
# The files that are installed with the program. Sourced after common.sh.

# Archives and packages of one commit always have the same bytes, because all files get the time of the commit.
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || stat -c %Y Cargo.lock)}
export SOURCE_DATE_EPOCH

# pack DIR: writes its files as a tar archive to standard output.
pack() {
    find "$1" -type f -printf '%P\n' | sort |
        tar -C "$1" --files-from - --owner=0 --group=0 --numeric-owner --mode=u=rwX,go=rX --mtime="@$SOURCE_DATE_EPOCH" -cf -
}

manual() { sed "s/@VERSION@/$(cargo_value version)/; s/@DATE@/$(date -u -d "@$SOURCE_DATE_EPOCH" +%F)/" scripts/packaging/kube-vip.8; }

# archive PROGRAM FILE: writes the archive that scripts/packaging/install.sh unpacks into the root directory.
archive() {
    local root prefix
    root=$(mktemp -d) prefix=$root/usr/local
    install -D "$1" "$prefix/bin/kube-vip"
    [[ ! -e $1-import ]] || install "$1-import" "$prefix/bin/kube-vip-import"
    install -Dm644 scripts/packaging/completions/kube-vip.bash "$prefix/share/bash-completion/completions/kube-vip"
    install -Dm644 scripts/packaging/completions/_kube-vip -t "$prefix/share/zsh/site-functions"
    install -Dm644 scripts/packaging/completions/kube-vip.fish -t "$prefix/share/fish/vendor_completions.d"
    install -Dm644 LICENSE -t "$prefix/share/doc/kube-vip"
    install -Dm644 <(manual) "$prefix/share/man/man8/kube-vip.8"
    pack "$root" | gzip -9n >"$2"
    rm -r "$root"
}
