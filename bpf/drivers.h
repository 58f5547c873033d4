/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Drivers that go on without a disk that they cannot open: md and ZFS.  A disk's own lease does not admit them, because two
 * nodes could then run one half of a mirror each.  These functions tell their opens from those of other drivers. */
#ifndef DRIVERS_H
#define DRIVERS_H

#include "task.h"

#define ZFS_HOLDER 0x2401de7 /* VDEV_HOLDER, include/os/linux/kernel/linux/blkdev_compat.h of OpenZFS */

/* The first eight bytes of this task's name. */
static __always_inline __u64 task_name(void)
{
	__u64 name[ENF_COMM_BYTES / 8] = {};

	bpf_get_current_comm(name, sizeof(name));
	return name[0];
}

static __always_inline bool is_mdadm(void)
{
	return task_name() == WORD('m', 'd', 'a', 'd', 'm', 0, 0, 0);
}

/* The file behind a descriptor of this task, or NULL.  Only read from, never kept: another thread may close it. */
static __always_inline struct file *open_file(__u32 fd)
{
	struct task_struct *me = (void *)bpf_get_current_task();
	struct fdtable *table = BPF_CORE_READ(me, files, fdt);
	struct file **slots = BPF_CORE_READ(table, fd), *found = NULL;

	if (fd < BPF_CORE_READ(table, max_fds))
		bpf_probe_read_kernel(&found, sizeof(found), slots + fd);
	return found;
}

/* The descriptor that this call writes to, or -1.  cat(1) copies between two files of sysfs with copy_file_range. */
static __always_inline int written_descriptor(struct pt_regs *regs)
{
	int n = call_number(regs);

	if (in_32_bit_call() ? n == 313 || n == 377 : n == 275 || n == 326)
		return CALL_ARG3(regs); /* splice copy_file_range */
	if (in_32_bit_call() ? n == 4 || n == 181 || n == 146 || n == 334 || n == 379 || n == 187 || n == 239 :
			       n == NR_WRITE || n == 18 || n == 20 || n == 296 || n == 328 || n == 40)
		return CALL_ARG1(regs); /* write pwrite64 writev pwritev pwritev2 sendfile */
	return -1;
}

/* md opens a member in one of its own ioctls, or when the attribute new_dev is written (drivers/md/md.c).  Not static: the
 * verifier goes through a global function once. */
__noinline int md_opens(void)
{
	struct pt_regs *regs = call_registers();
	struct kernfs_node *node;
	struct inode *inode;
	__u64 name = 0;

	if (!regs)
		return false;
	if (call_number(regs) == (in_32_bit_call() ? NR_IOCTL_COMPAT : NR_IOCTL))
		return (CALL_ARG2(regs) >> 8 & 0xff) == MD_MAJOR;
	inode = BPF_CORE_READ(open_file(written_descriptor(regs)), f_inode);
	if (BPF_CORE_READ(inode, i_sb, s_magic) != SYSFS_MAGIC)
		return false; /* also without a descriptor */
	node = BPF_CORE_READ(inode, i_private);
	bpf_probe_read_kernel(&name, sizeof(name), BPF_CORE_READ(node, name));
	return name == WORD('n', 'e', 'w', '_', 'd', 'e', 'v', 0);
}

/* "o": the mark of this open.  If it was skipped, the name of ZFS's threads tells (vdev_open_children(), vdev.c). */
static __always_inline bool zfs_opens(const struct enf_open *o)
{
	return o ? o->claim == ENF_CLAIM_ZFS : task_name() == WORD('v', 'd', 'e', 'v', '_', 'o', 'p', 'e');
}

/* True in the trial of an import.  It also reads the spares and cache disks, which only the pool itself names.  It closes
 * them before the call ends. */
static __always_inline bool tries_import(void)
{
	struct pt_regs *regs = call_registers();

	return regs && call_number(regs) == NR_IOCTL && (__u32)CALL_ARG2(regs) == ZFS_IOC_POOL_TRYIMPORT;
}

/* The device of an open file. */
static __always_inline struct block_device *device_of_file(struct file *file)
{
	return (void *)BPF_CORE_READ(file, f_mapping, host) - bpf_core_field_offset(struct bdev_inode, vfs_inode);
}

/* A scrub closes each disk of a pool, and opens it again at once.  The close is noted for files from before the gate too. */
static __always_inline void note_zfs_close(struct file *file)
{
	struct enf_close closed = {};
	__u32 dev;

	if ((__u64)file->private_data != ZFS_HOLDER || !(file->f_mode & FMODE_WRITE))
		return;
	if ((BPF_CORE_READ(file, f_mapping, host, i_mode) & S_IFMT) != S_IFBLK)
		return; /* another driver keeps the same number there */
	dev = BPF_CORE_READ(file, f_mapping, host, i_rdev);
	closed.at_ns = bpf_ktime_get_boot_ns();
	bpf_map_update_elem(&closes, &dev, &closed, BPF_ANY);
}

/* True if ZFS has closed the device a moment ago, or still has it: fput() leaves the close of a file to a worker. */
__noinline int zfs_reopens(__u32 dev)
{
	struct enf_writers *w = bpf_map_lookup_elem(&writers, &dev);
	struct enf_close *closed;

	if (w && w->holder == ZFS_HOLDER && is_as_at_last_look(w, dev))
		return true;
	closed = bpf_map_lookup_elem(&closes, &dev);
	return closed && !closed->tgid && bpf_ktime_get_boot_ns() - closed->at_ns < ENF_REOPEN_MS * 1000000ULL;
}

#endif
