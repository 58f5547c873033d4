// SPDX-License-Identifier: GPL-2.0-or-later
/* Sends one raw command by one of the kernel's ways, through a file that is open only for reading:
 *
 *   send WAY read|write DEV [stay]          block 8 of 512 bytes
 *   send WAY format     DEV NSID [stay]     Format NVM
 *
 * WAY for SCSI: sg-io, sg-io-32, sg-io-v4, send-command, packet, uring-bsg
 * WAY for NVMe: submit, cmd, cmd-32, cmd64, cmd64-vec, uring, uring-vec
 * With "stay" it keeps the file open, and sends the command again at each SIGUSR1.
 *
 * Prints "ok", the errno, or the device's status.  Exit: 0 it was carried out, 1 it was refused with EPERM, 2 it could not
 * be tried, 3 it failed otherwise. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <linux/bsg.h>
#include <linux/cdrom.h>
#include <linux/io_uring.h>
#include <linux/nvme_ioctl.h>
#include <scsi/scsi_ioctl.h>
#include <scsi/sg.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

#define BLOCK 8
#define BYTES 512
#define UNKNOWN_WAY (-ENOSYS)
#define ADDRESS(pointer_) ((uintptr_t)(pointer_))

static struct { /* below 4 GiB, for the 32-bit calls */
	uint8_t data[BYTES], cdb[16];
	uint32_t argument[256];
} *low;
static const char *way;
static int fd, writes, formats;
static uint32_t nsid;

static int is(const char *name)
{
	return !strcmp(way, name);
}

static void fail(const char *what)
{
	perror(what);
	exit(2);
}

/* These return -errno, 0, or a status of the device. */
static int call(unsigned long request, void *argument)
{
	int result = ioctl(fd, request, argument);

	return result < 0 ? -errno : result;
}

static int call_32(unsigned int request)
{
	int result = UNKNOWN_WAY;

#ifdef __x86_64__
	__asm__ volatile("int $0x80" : "=a"(result) : "a"(54), "b"(fd), "c"(request), "d"(low->argument) : "memory", "r8", "r9", "r10", "r11");
#endif
	return result;
}

static int by_uring(unsigned int op, const void *payload, size_t bytes)
{
	struct io_uring_params params = { .flags = IORING_SETUP_SQE128 | IORING_SETUP_CQE32 };
	int ring = syscall(SYS_io_uring_setup, 1, &params), result;
	char *queues = mmap(NULL, 4096, PROT_READ | PROT_WRITE, MAP_SHARED, ring, IORING_OFF_SQ_RING);
	struct io_uring_sqe *request = mmap(NULL, 128, PROT_READ | PROT_WRITE, MAP_SHARED, ring, IORING_OFF_SQES);
	struct io_uring_cqe *done = (void *)(queues + params.cq_off.cqes);

	if (ring < 0 || queues == MAP_FAILED || request == MAP_FAILED)
		fail("io_uring");
	*request = (struct io_uring_sqe){ .opcode = IORING_OP_URING_CMD, .fd = fd, .cmd_op = op };
	memcpy((char *)request + 48, payload, bytes);
	__atomic_store_n((unsigned int *)(queues + params.sq_off.tail), 1, __ATOMIC_RELEASE);
	if (syscall(SYS_io_uring_enter, ring, 1, 1, IORING_ENTER_GETEVENTS, NULL, 0) < 0)
		fail("io_uring_enter");
	result = done->res ? done->res : is("uring-bsg") ? done->big_cqe[0] & 0xff : 0;
	close(ring);
	return result;
}

static int send_scsi(void)
{
	uint32_t direction = writes ? SG_DXFER_TO_DEV : SG_DXFER_FROM_DEV, *words = low->argument;
	uint32_t out = writes ? BYTES : 0, in = BYTES - out;
	uint64_t data = ADDRESS(low->data), cdb = ADDRESS(low->cdb);

	memcpy(low->cdb, (uint8_t[10]){ writes ? 0x2a : 0x28, [5] = BLOCK, [8] = 1 }, 10);
	if (is("sg-io")) {
		sg_io_hdr_t io = { 'S', direction, 10, .dxfer_len = BYTES, .dxferp = low->data, .cmdp = low->cdb };

		return call(SG_IO, &io) ?: io.status | io.host_status << 8;
	}
	if (is("sg-io-32")) { /* struct compat_sg_io_hdr */
		memcpy(words, (uint32_t[16]){ 'S', direction, 10, BYTES, data, cdb }, 64);
		return call_32(SG_IO) ?: words[11] & 0xff;
	}
	if (is("sg-io-v4")) {
		struct sg_io_v4 io = { 'Q', .request_len = 10, .request = cdb, .dout_xfer_len = out, .din_xfer_len = in,
				       .dout_xferp = data, .din_xferp = data };

		return call(SG_IO, &io) ?: io.device_status | io.transport_status << 8;
	}
	if (is("send-command")) {
		words[0] = out;
		words[1] = in;
		memcpy(words + 2, low->cdb, 10);
		return call(SCSI_IOCTL_SEND_COMMAND, words);
	}
	if (is("packet")) {
		struct cdrom_generic_command packet = { .buffer = low->data, .buflen = BYTES,
							.data_direction = writes ? CGC_DATA_WRITE : CGC_DATA_READ };

		memcpy(packet.cmd, low->cdb, 10);
		return call(CDROM_SEND_PACKET, &packet);
	}
	if (is("uring-bsg")) /* struct bsg_uring_cmd, which the headers may lack */
		return by_uring(0, (uint64_t[10]){ cdb, 10, 0, 0, data, out, data, in }, 80);
	return UNKNOWN_WAY;
}

static int send_nvme(void)
{
	struct nvme_passthru_cmd64 command = { .opcode = 0x80, .nsid = nsid };
	struct iovec vector = { low->data, BYTES };

	if (!formats)
		command = (struct nvme_passthru_cmd64){ .opcode = writes ? 1 : 2, .nsid = ioctl(fd, NVME_IOCTL_ID),
							.addr = ADDRESS(low->data), .data_len = BYTES, .cdw10 = BLOCK };
	if (!formats && strstr(way, "-vec")) {
		command.addr = ADDRESS(&vector);
		command.vec_cnt = 1;
	}
	memcpy(low->argument, &command, sizeof(command)); /* the shorter forms begin alike */
	if (is("submit"))
		return call(NVME_IOCTL_SUBMIT_IO, &(struct nvme_user_io){ command.opcode, .addr = command.addr, .slba = BLOCK });
	if (is("cmd"))
		return call(formats ? NVME_IOCTL_ADMIN_CMD : NVME_IOCTL_IO_CMD, low->argument);
	if (is("cmd-32"))
		return call_32(formats ? NVME_IOCTL_ADMIN_CMD : NVME_IOCTL_IO_CMD);
	if (is("cmd64"))
		return call(formats ? NVME_IOCTL_ADMIN64_CMD : NVME_IOCTL_IO64_CMD, &command);
	if (is("cmd64-vec"))
		return call(NVME_IOCTL_IO64_CMD_VEC, &command);
	if (is("uring"))
		return by_uring(formats ? NVME_URING_CMD_ADMIN : NVME_URING_CMD_IO, &command, sizeof(struct nvme_uring_cmd));
	if (is("uring-vec"))
		return by_uring(formats ? NVME_URING_CMD_ADMIN_VEC : NVME_URING_CMD_IO_VEC, &command, sizeof(struct nvme_uring_cmd));
	return send_scsi();
}

int main(int argc, char **argv)
{
	int result, stays = !strcmp(argv[argc - 1], "stay"), got;
	sigset_t again;

	formats = argc > 2 && !strcmp(argv[2], "format");
	if (argc != 4 + formats + stays) {
		fprintf(stderr, "usage: send WAY read|write DEV [stay] | send WAY format DEV NSID [stay]\n");
		return 2;
	}
	way = argv[1];
	writes = !strcmp(argv[2], "write");
	nsid = formats ? strtoul(argv[4], NULL, 0) : 0;
	low = mmap((void *)0x10000000, sizeof(*low), PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_POPULATE, -1, 0);
	fd = open(argv[3], O_RDONLY);
	if (low == MAP_FAILED || fd < 0)
		fail(argv[3]);
	sigemptyset(&again);
	sigaddset(&again, SIGUSR1);
	sigprocmask(SIG_BLOCK, &again, NULL);
	do {
		result = send_nvme();
		if (!result)
			puts("ok");
		else
			printf("%s %d\n", result < 0 ? "errno" : "status", abs(result) & 0x7ff); /* without the flags of NVMe */
		fflush(stdout);
	} while (stays && !sigwait(&again, &got));
	return !result ? 0 : result == -EPERM ? 1 : result == UNKNOWN_WAY ? 2 : 3;
}
