/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Writers: the writable uses of each device, for which the deadline can be waived.  The ledger cannot tell them: it also
 * counts readers with a holder, and opens that wait for their verdict.  A writer is noted after its verdict and forgotten
 * first, so whatever is skipped or does not fit only costs a waiver. */
#ifndef WRITERS_H
#define WRITERS_H

#include "maps.h"
#include <bpf/bpf_core_read.h>

#define MOST_MEMBERS 256 /* of one filesystem; the others get no waiver */

static __always_inline struct enf_writers *writers_of(__u32 dev)
{
	struct enf_writers *w = bpf_map_lookup_elem(&writers, &dev), none = {};

	if (w)
		return w;
	bpf_map_update_elem(&writers, &dev, &none, BPF_NOEXIST);
	return bpf_map_lookup_elem(&writers, &dev);
}

/* The content of a device may change from now on, or may have changed.  That outdates all that the daemon has read of it, and
 * of the devices that it touches (local.h).  Not static: the verifier goes through a global function once. */
__noinline int note_change(__u32 dev, int programs)
{
	struct enf_changes *c = bpf_map_lookup_elem(&changes, &dev), none = {};

	if (!c) {
		bpf_map_update_elem(&changes, &dev, &none, BPF_NOEXIST);
		c = bpf_map_lookup_elem(&changes, &dev);
	}
	if (!c)
		return 0; /* no room */
	__sync_fetch_and_add(&c->programs, programs);
	__sync_fetch_and_add(&c->count, 1);
	return 0;
}

/* "use": an element of "uses" that is open for writing, with its permit. */
static __always_inline void count_writer(struct enf_use *use)
{
	struct enf_writers *w = use ? writers_of(use->dev) : NULL;

	if (!use || !w)
		return; /* no room */
	use->flags |= ENF_USE_WRITER;
	__sync_fetch_and_add(&w->files, 1);
	note_change(use->dev, use->flags & ENF_USE_BY_PROGRAM ? 1 : 0);
}

/* A mount has claimed a device.  That is no writer yet, because btrfs opens its members before it asks.  Nor does the mode
 * of the open tell anything later, because a remount does not change it.  So the superblock is asked each time. */
static __always_inline void note_member(struct enf_frame *f, struct file *file, __u32 dev)
{
	struct enf_writers *w = writers_of(dev), *other;
	__u32 number = f->last_member;

	if (!w)
		return; /* no room */
	other = number ? bpf_map_lookup_elem(&writers, &number) : NULL;
	number = other ? other->first_member : dev;
	w->first_member = number;
	other = bpf_map_lookup_elem(&writers, &number);
	if (other)
		other->last_member = dev;
	w->super = 0;
	w->mount_file = (__u64)file;
	w->mounter = bpf_get_current_pid_tgid();
	w->member_before = f->last_member;
	f->last_member = dev;
}

static __always_inline bool is_claimed_by_mount(__u32 dev)
{
	struct enf_writers *w = bpf_map_lookup_elem(&writers, &dev);

	return w && w->mount_file;
}

/* Tells user space whether the claim of a mount is counted as unpermitted.  Not static, as note_change(). */
__noinline int note_held_back(__u32 dev, int held)
{
	struct enf_writers *w = bpf_map_lookup_elem(&writers, &dev);
	struct enf_use *use;

	if (!w)
		return 0;
	use = bpf_map_lookup_elem(&uses, &w->mount_file);
	if (use)
		use->flags = held ? use->flags | ENF_USE_HELD_BACK : use->flags & ~ENF_USE_HELD_BACK;
	return 0;
}

struct member_walk {
	__u64 super;
	__u32 dev;
	__u32 mounter;
};

static long give_super(__u32 index, struct member_walk *walk)
{
	struct enf_writers *w = bpf_map_lookup_elem(&writers, &walk->dev);

	if (!w || w->mounter != walk->mounter)
		return 1; /* the end of the list, or another mount has taken a device that this one had closed */
	w->super = walk->super;
	walk->dev = w->member_before;
	return 0;
}

/* The mount has succeeded: its members belong to this superblock. */
static __always_inline void note_members_mounted(struct enf_frame *f, struct super_block *sb)
{
	struct member_walk walk = { .super = (__u64)sb, .dev = f->last_member, .mounter = bpf_get_current_pid_tgid() };

	bpf_loop(MOST_MEMBERS, give_super, &walk, 0);
}

static __always_inline void forget_writer(__u64 file, const struct enf_use *use)
{
	__u32 dev = use->dev;
	struct enf_writers *w = bpf_map_lookup_elem(&writers, &dev);

	if (!w)
		return; /* it never had one */
	if (use->flags & ENF_USE_WRITER) {
		__sync_fetch_and_add(&w->files, -1);
		note_change(dev, use->flags & ENF_USE_BY_PROGRAM ? -1 : 0);
	}
	if (w->mount_file == file)
		w->mount_file = 0;
}

/* The daemon looks for uses that are older than the counts, or ZFS has opened the device. */
static __always_inline void note_look(struct block_device *bdev, __u32 dev)
{
	struct enf_writers *w = writers_of(dev);

	if (!w)
		return; /* no room */
	w->holder = (__u64)BPF_CORE_READ(bdev, bd_holder);
	w->bdev = (__u64)bdev;
}

/* Nothing tells of the end of an older use, and the daemon that has seen it may be dead by now.  So the device must still
 * be open, and claimed as it was then. */
static __always_inline bool is_as_at_last_look(const struct enf_writers *w, __u32 dev)
{
	struct block_device *bdev = (void *)w->bdev;

	return bdev && BPF_CORE_READ(bdev, bd_dev) == dev && BPF_CORE_READ(bdev, bd_openers.counter) > 0 &&
	       (__u64)BPF_CORE_READ(bdev, bd_holder) == w->holder;
}

/* "older": the daemon has found a writable use that nobody has counted. */
static __always_inline bool has_writer(__u32 dev, bool older)
{
	struct enf_writers *w = bpf_map_lookup_elem(&writers, &dev);
	struct super_block *sb;

	if (!w)
		return false; /* it never had one */
	if (w->files > 0)
		return true; /* a program or a driver has it open for writing */
	if (older && is_as_at_last_look(w, dev))
		return true; /* that use goes on */
	sb = w->mount_file ? (void *)w->super : NULL;
	return sb && (BPF_CORE_READ(sb, s_flags) & (SB_ACTIVE | SB_RDONLY)) == SB_ACTIVE;
}

#endif
