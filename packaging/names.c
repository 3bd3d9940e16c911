/* Linked into the static binary only. Restricts host name lookup to /etc/hosts and DNS, which are built into glibc. For any other
   source in nsswitch.conf, glibc would load the host's NSS modules, and modules of a different glibc version can crash the process. */
#include <nss.h>

__attribute__((constructor)) static void use_files_and_dns(void) { __nss_configure_lookup("hosts", "files dns"); }
