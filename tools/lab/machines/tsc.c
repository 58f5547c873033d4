// SPDX-License-Identifier: GPL-2.0-or-later
// Prints the rate of this machine's time stamp counter, in kHz.
#include <stdio.h>
#include <time.h>
#include <unistd.h>
#include <x86intrin.h>

struct reading {
	unsigned long long ticks;
	double ns;
};

// The process may lose its CPU between the two clocks, so the closest of many pairs counts.
static struct reading read_both(void)
{
	struct reading best = { 0, 0 };
	unsigned long long closest = ~0ULL;

	for (int i = 0; i < 1000; i++) {
		struct timespec now;
		unsigned long long before = __rdtsc();

		clock_gettime(CLOCK_MONOTONIC, &now);
		unsigned long long span = __rdtsc() - before;

		if (span < closest) {
			closest = span;
			best = (struct reading){ before + span / 2, now.tv_sec * 1e9 + now.tv_nsec };
		}
	}
	return best;
}

int main(void)
{
	struct reading first = read_both();

	usleep(100000);
	struct reading last = read_both();

	printf("%.0f\n", (last.ticks - first.ticks) * 1e6 / (last.ns - first.ns));
	return 0;
}
