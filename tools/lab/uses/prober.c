// SPDX-License-Identifier: GPL-2.0-or-later
/* prober DEVICE: opens the device for writing, at most 1,200 times a second, until SIGTERM.  Then it prints how
 * many opens got EPERM, how many succeeded, the seconds, and the most tries in one of them. */
#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <time.h>
#include <unistd.h>

static volatile sig_atomic_t ended;

static void end(int number)
{
	ended = 1;
}

static double now(void)
{
	struct timespec at;

	clock_gettime(CLOCK_MONOTONIC, &at);
	return at.tv_sec + at.tv_nsec / 1e9;
}

int main(int count, char **words)
{
	long tries = 0, most = 0, refused = 0, opened = 0;
	double began = now(), second = began;

	signal(SIGTERM, end);
	while (count == 2 && !ended) {
		int fd = open(words[1], O_WRONLY);

		refused += fd < 0 && errno == EPERM;
		if (fd >= 0) {
			opened++;
			close(fd);
		}
		if (++tries % 4 == 0 && tries > 1200 * (now() - second))
			usleep(2000);
		if (now() >= second + 1) {
			most = tries > most ? tries : most;
			tries = 0;
			second = now();
		}
	}
	printf("%ld %ld %.1f %ld\n", refused, opened, now() - began, most);
	return 0;
}
