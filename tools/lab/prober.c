// SPDX-License-Identifier: GPL-2.0-or-later
/* prober DEVICE: opens the device for writing, at most 1,200 times a second, until SIGTERM.  Then it prints the tries,
 * the successes and the seconds. */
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
	long tries = 0, opened = 0;
	double began = now();

	signal(SIGTERM, end);
	while (count == 2 && !ended) {
		int fd = open(words[1], O_WRONLY);

		if (fd >= 0) {
			opened++;
			close(fd);
		}
		if (++tries % 4 == 0 && tries > 1200 * (now() - began))
			usleep(3000);
	}
	printf("%ld %ld %.1f\n", tries, opened, now() - began);
	return 0;
}
