/* Preloaded into the servers by syncs.py. Every sync takes 2 ms, whatever the disk is. */
#include <unistd.h>

int fsync(int fd) {
  (void)fd;
  usleep(2000);
  return 0;
}

int fdatasync(int fd) { return fsync(fd); }
