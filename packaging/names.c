/* Part of the static program only: host names come from /etc/hosts and DNS, which glibc has built in. For whatever else
   nsswitch.conf names it would load the machine's libraries, and those of another glibc can crash it. */
#include <nss.h>

__attribute__((constructor)) static void use_files_and_dns(void) { __nss_configure_lookup("hosts", "files dns"); }
