/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Questions of the daemon that only the kernel can answer.  Each is an ioctl of a block device's directory in sysfs, and
 * its errno is the answer (enforcer/storage/gate_questions.py).  The device itself is not opened: that could wait for a
 * dead disk, or make another program's command fail. */
#ifndef QUESTIONS_H
#define QUESTIONS_H

#include "verdict.h"

#define IS_CLAIMED 0xec01 /* _IO(0xec, 1); sysfs has no ioctls of its own */
#define IS_LIVE 0xec02
#define IS_OPEN 0xec03
#define WRITE_OFF 0xec04 /* no question: user space cannot change one count of an element, and leave the others */
#define YES (-EBUSY)
#define NO (-ENOENT)
#define BY_MAPPER (-EEXIST)

/* The device whose directory this is: sysfs_create_dir_ns() in fs/sysfs/dir.c, bdev_kobj() in include/linux/blk_types.h. */
static __always_inline struct block_device *device_of_directory(struct inode *inode)
{
	struct kernfs_node *node = BPF_CORE_READ(inode, i_private);

	return BPF_CORE_READ(node, priv) - bpf_core_field_offset(struct device, kobj) -
	       bpf_core_field_offset(struct block_device, bd_device);
}

/* Device-mapper's holder is the text "I belong to device-mapper" (_dm_claim_ptr, drivers/md/dm.c).  sysfs shows the map
 * only later, so the daemon could not tell a new multipath map from a user without a name. */
static __always_inline int claim_of(struct block_device *bdev)
{
	void *holder = BPF_CORE_READ(bdev, bd_holder);
	__u64 text = 0;

	if (!holder)
		return NO; /* neither the device nor a partition of it is claimed (bd_finish_claiming(), block/bdev.c) */
	bpf_probe_read_kernel(&text, sizeof(text), holder);
	return text == WORD('I', ' ', 'b', 'e', 'l', 'o', 'n', 'g') ? BY_MAPPER : YES;
}

/* The answer, or 0 if this ioctl is no such question.  "dev": the number of the device that the daemon means. */
static __always_inline int answer_question(struct file *file, unsigned int cmd, __u32 dev)
{
	struct block_device *bdev;
	struct enf_ledger *l;
	struct enf_guard *g;

	if (cmd < IS_CLAIMED || cmd > WRITE_OFF || BPF_CORE_READ(file, f_inode, i_sb, s_magic) != SYSFS_MAGIC || !is_self())
		return 0; /* somebody else's ioctl */
	if (cmd == IS_LIVE) {
		g = bpf_map_lookup_elem(&guard, &dev);
		return g && live(g, dev) ? YES : NO;
	}
	if (cmd == WRITE_OFF) {
		l = bpf_map_lookup_elem(&ledger, &dev);
		if (l)
			l->inflight = 0;
		return YES; /* any directory will do, because the device may be gone */
	}
	bdev = device_of_directory(BPF_CORE_READ(file, f_inode));
	if (BPF_CORE_READ(bdev, bd_dev) != dev)
		return 0; /* not the directory of that device: no answer is better than a wrong one */
	if (cmd == IS_OPEN)
		return BPF_CORE_READ(bdev, bd_openers.counter) > 0 ? YES : NO;
	note_look(bdev, dev);
	return claim_of(bdev);
}

#endif
