/* Preloaded into a node by machine.rs. Records each file's size at every sync, substitutes the
   simulated boot ID, and blocks or delays writes and syncs while the simulated disk hangs or is
   slow. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static const char *const BOOT_ID = "/proc/sys/kernel/random/boot_id";

/* Appends one line per sync: inode, birth time (seconds, nanoseconds) and durable size. */
static void note(const struct statx *file) {
  int saved = errno;
  char line[128];
  int length = snprintf(line, sizeof line, "%llu %lld %u %llu\n", (unsigned long long)file->stx_ino,
                        (long long)file->stx_btime.tv_sec, file->stx_btime.tv_nsec,
                        (unsigned long long)file->stx_size);
  int notes = syscall(SYS_openat, AT_FDCWD, getenv("POWER_NOTES"), O_WRONLY | O_APPEND | O_CLOEXEC);
  if (notes < 0 || write(notes, line, length) != length) abort();
  close(notes);
  errno = saved;
}

static void wait_while(const char *hang) {
  while (access(getenv(hang), F_OK) == 0) usleep(10000);
}

static int synced(int fd, long call) {
  struct statx file;
  wait_while("POWER_SYNCS_HANG");
  /* Read the size first: data written during the sync may not be durable. */
  int known = statx(fd, "", AT_EMPTY_PATH, STATX_BASIC_STATS | STATX_BTIME, &file) == 0;
  int result = syscall(call, fd);
  if (result == 0 && known && S_ISREG(file.stx_mode)) note(&file);
  return result;
}

int fsync(int fd) { return synced(fd, SYS_fsync); }
int fdatasync(int fd) { return synced(fd, SYS_fdatasync); }

ssize_t write(int fd, const void *bytes, size_t length) {
  struct stat file;
  if (fstat(fd, &file) == 0 && S_ISREG(file.st_mode)) {
    wait_while("POWER_WRITES_HANG");
    if (access(getenv("POWER_WRITES_SLOW"), F_OK) == 0) usleep(200000);
  }
  return syscall(SYS_write, fd, bytes, length);
}

int open64(const char *path, int flags, ...) {
  va_list more;
  va_start(more, flags);
  int makes_file = (flags & O_CREAT) || (flags & O_TMPFILE) == O_TMPFILE;
  int mode = makes_file ? va_arg(more, int) : 0;
  va_end(more);
  if (strcmp(path, BOOT_ID) == 0) path = getenv("POWER_BOOT_ID");
  return syscall(SYS_openat, AT_FDCWD, path, flags, mode);
}
