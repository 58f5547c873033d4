// SPDX-License-Identifier: GPL-2.0-or-later
/* One attempt to use a device by the plain system calls, without mount(8)'s politeness:
 *
 *   attempt mount    DEV DIR TYPE [ro]                mount(2)
 *   attempt fsconfig DEV DIR TYPE [ro | KEY=VALUE]    fsopen, fsconfig, fsmount, move_mount
 *   attempt open     DEV                              open(2) for writing
 *   attempt swapon   DEV                              swapon(2)
 *   attempt table32  MAP DEV                          DM_TABLE_LOAD as a 32-bit program does it, for a map that is there
 *   attempt setrw32  DEV                              BLKROSET with 0 as a 32-bit program does it
 *
 * Prints "ok" or the name of the step and the errno, so that a refusal can be told from another failure.
 * Exit: 0 it was allowed, 1 it was refused with EBUSY, 2 it could not be tried, 3 it failed with another errno. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <linux/dm-ioctl.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/mount.h>
#include <sys/swap.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { SET_FLAG = 0, SET_STRING = 1, CMD_CREATE = 6, MOVE_EMPTY_PATH = 4 }; /* include/uapi/linux/mount.h */
enum { IOCTL_32 = 54 }; /* arch/x86/entry/syscalls/syscall_32.tbl */

struct table {
	struct dm_ioctl head;
	struct dm_target_spec target;
	char words[256];
};

static int outcome(const char *step, int error)
{
	if (!error) {
		puts("ok");
		return 0;
	}
	printf("%s: errno %d (%s)\n", step, error, strerror(error));
	return error == EBUSY ? 1 : 3;
}

static int new_api(const char *dev, const char *dir, const char *type, char *option)
{
	int fs = syscall(SYS_fsopen, type, 0), mnt, ro = !strcmp(option, "ro");
	char *value = strchr(option, '=');

	if (fs < 0)
		return outcome("fsopen", errno) ? 2 : 2;
	if (syscall(SYS_fsconfig, fs, SET_STRING, "source", dev, 0))
		return outcome("fsconfig source", errno);
	if (ro && syscall(SYS_fsconfig, fs, SET_FLAG, "ro", NULL, 0))
		return outcome("fsconfig ro", errno);
	if (value)
		*value++ = 0;
	if (value && syscall(SYS_fsconfig, fs, SET_STRING, option, value, 0))
		return outcome("fsconfig option", errno);
	if (syscall(SYS_fsconfig, fs, CMD_CREATE, NULL, NULL, 0))
		return outcome("fsconfig create", errno);
	mnt = syscall(SYS_fsmount, fs, 0, ro ? 1 : 0);
	if (mnt < 0)
		return outcome("fsmount", errno);
	if (syscall(SYS_move_mount, mnt, "", AT_FDCWD, dir, MOVE_EMPTY_PATH))
		return outcome("move_mount", errno);
	return outcome("", 0);
}

/* int 0x80 makes a 32-bit system call, whatever the program is. Its pointers must fit into 32 bits. */
static int table_32(const char *map, const char *dev)
{
	struct table *t = mmap(NULL, sizeof(*t), PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_32BIT, -1, 0);
	int control = open("/dev/mapper/control", O_RDWR);
	long result;

	if (t == MAP_FAILED || control < 0) {
		perror("table32");
		return 2;
	}
	t->head.version[0] = DM_VERSION_MAJOR;
	t->head.data_size = sizeof(*t);
	t->head.data_start = sizeof(t->head);
	t->head.target_count = 1;
	snprintf(t->head.name, sizeof(t->head.name), "%s", map);
	t->target.length = 2048;
	strcpy(t->target.target_type, "linear");
	snprintf(t->words, sizeof(t->words), "%s 0", dev);
	asm volatile("int $0x80"
		     : "=a"(result)
		     : "a"(IOCTL_32), "b"(control), "c"(DM_TABLE_LOAD), "d"((uintptr_t)t)
		     : "memory", "r8", "r9", "r10", "r11");
	return outcome("table load", (int)result < 0 ? -(int)result : 0);
}

static int set_writable_32(const char *dev)
{
	int *zero = mmap(NULL, sizeof(*zero), PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_32BIT, -1, 0);
	int disk = open(dev, O_RDONLY);
	long result;

	if (zero == MAP_FAILED || disk < 0) {
		perror("setrw32");
		return 2;
	}
	asm volatile("int $0x80"
		     : "=a"(result)
		     : "a"(IOCTL_32), "b"(disk), "c"(BLKROSET), "d"((uintptr_t)zero)
		     : "memory", "r8", "r9", "r10", "r11");
	return outcome("BLKROSET", (int)result < 0 ? -(int)result : 0);
}

int main(int argc, char **argv)
{
	int ro = argc > 5 && !strcmp(argv[5], "ro");

	if (argc > 4 && !strcmp(argv[1], "mount"))
		return outcome("mount", mount(argv[2], argv[3], argv[4], ro ? MS_RDONLY : 0, NULL) ? errno : 0);
	if (argc > 4 && !strcmp(argv[1], "fsconfig"))
		return new_api(argv[2], argv[3], argv[4], argc > 5 ? argv[5] : "");
	if (argc > 2 && !strcmp(argv[1], "open"))
		return outcome("open", open(argv[2], O_WRONLY) < 0 ? errno : 0);
	if (argc > 2 && !strcmp(argv[1], "swapon"))
		return outcome("swapon", swapon(argv[2], 0) ? errno : 0);
	if (argc > 3 && !strcmp(argv[1], "table32"))
		return table_32(argv[2], argv[3]);
	if (argc > 2 && !strcmp(argv[1], "setrw32"))
		return set_writable_32(argv[2]);
	fprintf(stderr, "usage: attempt mount|fsconfig DEV DIR TYPE [ro | KEY=VALUE] | attempt open|swapon|setrw32 DEV |\n"
			"       attempt table32 MAP DEV\n");
	return 2;
}
