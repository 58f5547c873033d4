/* SPDX-License-Identifier: GPL-2.0-or-later */
/* The ioctls that hand disks to md or ZFS.  The driver's own opens cannot wait, so the daemon is asked here. */
#ifndef POOLS_H
#define POOLS_H

#include "verdict.h"

/* The disk that an ioctl adds to an array, or 0 (md_ioctl(), drivers/md/md.c). */
static __always_inline __u32 handed_to_md(unsigned int cmd, unsigned long arg)
{
	struct { __u32 number, major, minor; } disk; /* mdu_disk_info_t begins so */

	if (cmd == MD_HOT_ADD_DISK) /* new_decode_dev(), include/linux/kdev_t.h */
		return (arg >> 8 & 0xfff) << 20 | (arg & 0xff) | (arg >> 12 & 0xfff00);
	if (cmd != MD_ADD_NEW_DISK || bpf_copy_from_user(&disk, sizeof(disk), (void *)arg))
		return 0;
	return disk.major << 20 | (disk.minor & 0xfffff);
}

static __always_inline bool hands_to_zfs(unsigned int cmd, unsigned long arg)
{
	__u64 state = 0;

	switch (cmd) {
	case ZFS_IOC_POOL_CREATE: case ZFS_IOC_POOL_IMPORT: case ZFS_IOC_POOL_TRYIMPORT: case ZFS_IOC_VDEV_ADD:
	case ZFS_IOC_VDEV_ATTACH: case ZFS_IOC_CLEAR: case ZFS_IOC_POOL_REOPEN:
		return true;
	case ZFS_IOC_VDEV_SET_STATE: /* the other states end a use, and that must not wait */
		bpf_copy_from_user(&state, sizeof(state), (void *)arg + ZFS_COOKIE_AT);
		return state == ZFS_STATE_ONLINE;
	}
	return false;
}

/* The errno if nobody answers.  A command that was refused a disk may be about to start the outdated half of a mirror,
 * and only the daemon could tell.  The guard would let it pass, if disk and array are leased. */
static __always_inline int unanswered_member(__u32 dev)
{
	struct enf_guard *g = dev ? bpf_map_lookup_elem(&guard, &dev) : NULL;

	return g && g->flags & ENF_GUARD_POOL && refused_before() ? unanswered(g) : 0;
}

/* The verdict about any ioctl: 0 or -errno. */
static __always_inline int judge_pool(struct file *file, unsigned int cmd, unsigned long arg)
{
	__u32 type = file->f_inode->i_mode & S_IFMT, dev = 0;
	struct enf_guard *g;
	struct enf_ask *a;
	int error, answer;

	if (type == S_IFBLK) {
		dev = handed_to_md(cmd, arg);
		g = dev ? bpf_map_lookup_elem(&guard, &dev) : NULL;
		/* An array's entry may be out of date, because no event tells that it has got another disk. */
		if (!dev || (g && g->state == ENF_UNGUARDED && dev >> 20 != MD_MAJOR && !(g->flags & ENF_GUARD_UNSTARTED)))
			return 0; /* no guarded disk goes to md */
	} else if (type != S_IFCHR || file->f_inode->i_rdev >> 20 != MISC_MAJOR || !hands_to_zfs(cmd, arg)) {
		return 0; /* nor to ZFS, whose minor number is not fixed */
	}
	if (!enforcing())
		return 0; /* switched off by the administrator */
	if (!may_mount_devices())
		return 0; /* both drivers refuse it by themselves: no lease for the asking */
	a = new_ask(ENF_OP_POOL);
	if (!a)
		return unanswered_member(dev); /* no room to ask; 0: the guard judges each disk */
	a->dev = dev;
	a->cmd = cmd;
	a->arg = arg;
	a->flags = refused_before() ? ENF_ASK_REFUSED_BEFORE : 0;
	answer = put_ask(a);
	error = errno_of(a, answer, unanswered_member(dev));
	drop_ask();
	return error; /* 0: the guard judges each disk, also if nobody has answered */
}

#endif
