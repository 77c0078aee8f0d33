# tools/package fills in the values, and gives rpmbuild the finished files in the directory `tree`.
Name: xsan
Version: @VERSION@
Release: @REVISION@
Summary: Distributed storage for KVM clusters
License: Apache-2.0
Packager: @MAINTAINER@
# rpm would derive a dependency on libvirt, which only xsan-libvirt needs.
AutoReqProv: no
Requires: glibc >= @GLIBC@, libgcc_s.so.1()(64bit), libhwloc.so.15()(64bit), util-linux
Requires(post): coreutils, shadow-utils
Requires(preun): coreutils, findutils, gawk, sed
Recommends: smartmontools
Suggests: libvirt-daemon-kvm

%global __os_install_post %{nil}
%global _build_id_links none
%global debug_package %{nil}

%description
XSAN pools the local disks of several Linux hosts. It serves replicated
volumes over NBD, over vhost-user-blk and as storage pools of libvirt. The
same pool keeps objects for S3 clients, and file systems that any node can
mount.

The package starts nothing. Found a cluster with "xsan-cli init", or join one
with "xsan-cli join".

%install
cp -a "%{tree}/." "%{buildroot}"

%post
/usr/share/xsan/hook configure

%preun
# After a refusal, rpm still removes the other packages of the transaction.
if [ "$1" -eq 0 ] && ! /usr/share/xsan/hook remove; then
    echo "xsan: if dnf removes hwloc-libs now, install it again" >&2
    exit 1
fi

%postun
if [ "$1" -eq 0 ] && [ -d /run/systemd/system ]; then systemctl daemon-reload; fi

%files
%defattr(-,root,root,-)
%dir /etc/xsan
/usr/bin/*
/usr/sbin/mount.xsan
/usr/sbin/mount.fuse.xsan
/usr/lib/systemd/system/*
/usr/share/bash-completion/completions/*
/usr/share/fish/vendor_completions.d/*
/usr/share/zsh/site-functions/*
/usr/share/xsan
%license /usr/share/licenses/xsan
%doc /usr/share/doc/xsan
%doc /usr/share/man/man1/*
%doc /usr/share/man/man8/*
