// SPDX-License-Identifier: GPL-2.0-or-later
/* One attempt to use a device through io_uring:
 *
 *   uring open  HOW DEV           open it for writing
 *   uring write HOW FILE TEXT     write a text to a file of configfs or sysfs, so that the kernel opens a device
 *
 * HOW says who carries the request out:
 *   call     the caller, inside io_uring_enter(2)
 *   worker   a worker thread of io_uring
 *   poller   the kernel thread that polls the queue
 *   linked   the caller, inside io_uring_enter(2), after a timer that the request is linked to
 *   between  the caller, on its way back from open(2) of a fifo, because a timer has run out meanwhile
 *
 * Prints "ok" or the errno. Exit: 0 it was allowed, 1 it was refused with EBUSY, 2 it could not be tried, 3 it failed
 * with another errno. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <linux/io_uring.h>
#include <linux/time_types.h>
#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#define ENTRIES 4
#define OURS 7 /* user_data of the request that counts */

static struct io_uring_params params;
static struct io_uring_sqe *requests;
static char *queue, *done;
static char fifo[64];

static void fail(const char *what)
{
	perror(what);
	exit(2);
}

static void *mapped(int ring, size_t size, off_t what)
{
	void *place = mmap(NULL, size, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_POPULATE, ring, what);

	if (place == MAP_FAILED)
		fail("mmap");
	return place;
}

static int new_ring(unsigned int flags)
{
	int ring;

	params.flags = flags;
	params.sq_thread_idle = 10000; /* ms */
	ring = syscall(SYS_io_uring_setup, ENTRIES, &params);
	if (ring < 0)
		fail("io_uring_setup");
	queue = mapped(ring, params.sq_off.array + params.sq_entries * sizeof(unsigned int), IORING_OFF_SQ_RING);
	done = mapped(ring, params.cq_off.cqes + params.cq_entries * sizeof(struct io_uring_cqe), IORING_OFF_CQ_RING);
	requests = mapped(ring, params.sq_entries * sizeof(*requests), IORING_OFF_SQES);
	return ring;
}

static void submit(int ring, unsigned int count, unsigned int wait)
{
	unsigned int i, flags = wait ? IORING_ENTER_GETEVENTS : 0;

	for (i = 0; i < count; i++)
		((unsigned int *)(queue + params.sq_off.array))[i] = i;
	__atomic_store_n((unsigned int *)(queue + params.sq_off.tail), count, __ATOMIC_RELEASE);
	if (params.flags & IORING_SETUP_SQPOLL)
		flags |= IORING_ENTER_SQ_WAKEUP;
	if (syscall(SYS_io_uring_enter, ring, count, wait, flags, NULL, 0) < 0 && errno != EINTR)
		fail("io_uring_enter");
	while (*(volatile unsigned int *)(done + params.cq_off.tail) < wait) /* a stop ends the wait early */
		syscall(SYS_io_uring_enter, ring, 0, wait, IORING_ENTER_GETEVENTS, NULL, 0);
}

/* The result of our request, or INT_MIN if it has not ended yet. */
static int result(void)
{
	unsigned int i, tail = __atomic_load_n((unsigned int *)(done + params.cq_off.tail), __ATOMIC_ACQUIRE);
	struct io_uring_cqe *cqe = (void *)(done + params.cq_off.cqes);

	for (i = 0; i < tail; i++)
		if (cqe[i].user_data == OURS)
			return cqe[i].res;
	return INT_MIN;
}

static void *open_other_end(void *unused)
{
	while (result() == INT_MIN)
		usleep(10000);
	return open(fifo, O_WRONLY) < 0 ? unused : NULL;
}

static void put_timer_first(void)
{
	static struct __kernel_timespec second = { .tv_sec = 1 };

	requests[1] = requests[0];
	memset(requests, 0, sizeof(*requests));
	requests[0].opcode = IORING_OP_TIMEOUT;
	requests[0].flags = IOSQE_IO_HARDLINK;
	requests[0].addr = (uintptr_t)&second;
	requests[0].len = 1;
}

/* The request follows a timer, which runs out while this thread waits in open(2). */
static void run_between_calls(int ring)
{
	pthread_t other;

	put_timer_first();
	snprintf(fifo, sizeof(fifo), "/run/uring-%d", getpid());
	if (mkfifo(fifo, 0600))
		fail("mkfifo");
	submit(ring, 2, 0);
	if (pthread_create(&other, NULL, open_other_end, NULL))
		fail("pthread_create");
	if (open(fifo, O_RDONLY) < 0)
		fail("open of the fifo");
	unlink(fifo);
}

int main(int argc, char **argv)
{
	const char *how = argc > 3 ? argv[2] : "";
	int ring, error;

	if (argc < 4 || (strcmp(argv[1], "open") && (strcmp(argv[1], "write") || argc < 5))) {
		fprintf(stderr, "usage: uring open HOW DEV | uring write HOW FILE TEXT; HOW: call worker poller linked between\n");
		return 2;
	}
	ring = new_ring(strcmp(how, "poller") ? 0 : IORING_SETUP_SQPOLL);
	requests[0].user_data = OURS;
	if (!strcmp(how, "worker"))
		requests[0].flags = IOSQE_ASYNC;
	if (!strcmp(argv[1], "open")) {
		requests[0].opcode = IORING_OP_OPENAT;
		requests[0].fd = AT_FDCWD;
		requests[0].addr = (uintptr_t)argv[3];
		requests[0].open_flags = O_WRONLY;
	} else {
		requests[0].opcode = IORING_OP_WRITE;
		requests[0].fd = open(argv[3], O_WRONLY | O_NONBLOCK); /* else a worker does it: io_uring/rw.c */
		if (requests[0].fd < 0)
			fail(argv[3]);
		requests[0].addr = (uintptr_t)argv[4];
		requests[0].len = strlen(argv[4]);
		requests[0].off = -1; /* the file's own position */
	}
	if (!strcmp(how, "between")) {
		run_between_calls(ring);
	} else if (!strcmp(how, "linked")) {
		put_timer_first();
		submit(ring, 2, 2);
	} else {
		submit(ring, 1, 1);
	}
	error = result() < 0 ? -result() : 0;
	if (!error)
		puts("ok");
	else
		printf("%s: errno %d (%s)\n", argv[1], error, strerror(error));
	return !error ? 0 : error == EBUSY ? 1 : 3;
}
