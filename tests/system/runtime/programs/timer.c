/* timer WAY FILE: reads cold pages of a file while signals arrive, as from a profiler, and prints a sum of them. */
#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/time.h>
#include <unistd.h>

enum { PAGE = 4096, STEP = 1 << 20, MICROSECONDS = 200 };

static void on_timer(int signal) { (void)signal; }

int main(int count, char **words) {
  static unsigned char page[PAGE] __attribute__((aligned(PAGE)));
  if (count != 3) errx(2, "usage: timer fault|write|direct FILE");
  const char *way = words[1];
  int file = open(words[2], strcmp(way, "direct") ? O_RDONLY : O_DIRECT), copy = memfd_create("copy", 0);
  off_t size = lseek(file, 0, SEEK_END);
  unsigned char *map = mmap(NULL, size, PROT_READ, MAP_SHARED, file, 0);
  if (map == MAP_FAILED || madvise(map, size, MADV_RANDOM)) err(1, "%s", words[2]);
  sigaction(SIGALRM, &(struct sigaction){.sa_handler = on_timer, .sa_flags = SA_RESTART}, NULL);
  setitimer(ITIMER_REAL, &(struct itimerval){{0, MICROSECONDS}, {0, MICROSECONDS}}, NULL);
  unsigned long sum = 0;
  for (off_t at = size - PAGE; at >= 0; at -= STEP) {
    if (!strcmp(way, "fault")) memcpy(page, map + at, PAGE);
    else if (!strcmp(way, "direct") ? pread(file, page, PAGE, at) != PAGE
                                    : pwrite(copy, map + at, PAGE, 0) != PAGE || pread(copy, page, PAGE, 0) != PAGE) err(1, "%s", way);
    for (int byte = 0; byte < PAGE; byte++) sum += page[byte];
  }
  printf("%s: %lu\n", way, sum);
}
