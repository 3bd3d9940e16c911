/*
 * This file is linked only into the static binary. It restricts host name lookup to /etc/hosts and DNS, which
 * are built into glibc. For any other lookup service that nsswitch.conf lists, glibc would load a Name
 * Service Switch (NSS) module from the machine that runs the binary. A module that was built for a different
 * glibc version can crash the process.
 */
#include <nss.h>

__attribute__((constructor)) static void use_files_and_dns(void) { __nss_configure_lookup("hosts", "files dns"); }
