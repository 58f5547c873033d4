/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Two calls change where a device lies while it is open: BLKPG resizes a partition, and a table load gives a map of
 * device-mapper other sectors.  The kernel opens nothing then, so the guard is not asked. */
#ifndef PLACES_H
#define PLACES_H

#include "verdict.h"

/* True if any partition of this disk may be changed: the disk is not guarded, or its lease is ours and this file keeps it. */
static __always_inline bool may_partition(struct file *file, const struct enf_guard *g, __u32 dev)
{
	if (!g)
		return false;
	return g->state == ENF_UNGUARDED || (file->f_mode & FMODE_WRITE && live(g, dev) && enf_covers(g->flags, false));
}

/* What an ioctl of a disk does to its partitions.  Nobody asks about BLKRRPART: the kernel takes the partitions from the
 * disk itself then, past its cache, and only while none is open (bdev_disk_changed(), block/partitions/core.c).
 * waits: this hook can sleep until the daemon has answered. */
static __always_inline int judge_partition(struct file *file, unsigned int cmd, unsigned long arg, bool waits)
{
	__u32 dev = file->f_inode->i_rdev;
	int error, answer, silence, change = 0;
	struct enf_guard *g;
	struct enf_ask *a;

	if (cmd != BLKPG || !enforcing())
		return 0; /* changes no partition, or switched off by the administrator */
	g = bpf_map_lookup_elem(&guard, &dev);
	if (may_partition(file, g, dev))
		return 0; /* no other node can have a part of it */
	bpf_probe_read_user(&change, sizeof(change), (void *)arg); /* 0 if that fails: judged like a new size */
	if (change == BLKPG_DEL_PARTITION)
		return 0; /* the kernel does this only if nobody has it open (bdev_del_partition(), the same file) */
	silence = change == BLKPG_ADD_PARTITION ? 0 : unanswered(g); /* 0: whoever opens the new partition is judged */
	a = new_ask(ENF_OP_PARTITION);
	if (!a)
		return bounded(silence); /* no room to ask */
	a->dev = dev;
	a->cmd = cmd;
	a->arg = arg;
	answer = waits ? put_ask(a) : NO_ANSWER;
	error = errno_of(a, answer, silence);
	if (answer == ANSWERED && !error && a->reply.dev && !usable(dev, false))
		error = -EBUSY; /* the permit came too late: the disk's lease has been given back since */
	drop_ask();
	return bounded(error); /* 0: it will lie where the table on the disk has it, or the whole disk is ours */
}

#define CUT_MARK 0x21747563 /* MARK in enforcer/revoker/maps.py */

/* True for the table with which the revoker cuts a map: one error target, and a mark in a field that a load ignores.  It
 * is known by its content, because a revoker that starts while the daemon is dead is in no table.  The numbers are places
 * in struct dm_ioctl and struct dm_target_spec (include/uapi/linux/dm-ioctl.h). */
static __always_inline bool cuts_map(unsigned long arg)
{
	struct { __u32 version[3], size, start, targets, opens, flags, event; } head = {};
	char type[6] = {};

	if (bpf_probe_read_user(&head, sizeof(head), (void *)arg) || head.event != CUT_MARK || head.targets != 1)
		return false;
	bpf_probe_read_user(type, sizeof(type), (void *)arg + head.start + 24);
	return type[0] == 'e' && type[1] == 'r' && type[2] == 'r' && type[3] == 'o' && type[4] == 'r' && !type[5];
}

static long find_map_in_use(struct bpf_map *table, const __u32 *key, struct enf_guard *g, int *error)
{
	__u32 dev = *key;
	struct enf_ledger *l = bpf_map_lookup_elem(&ledger, &dev);

	if (!(g->flags & ENF_GUARD_MAP))
		return 0; /* no map, or not guarded: go on */
	if (g->state != ENF_LIVE && !(l && (l->uses > 0 || l->inflight > 0)))
		return 0; /* nobody writes to it, and whoever wants to is judged: go on */
	*error = unanswered(g);
	return *error != 0;
}

/* The errno for a table load that the daemon has not judged; 0 if the guard can judge it.  A map does not open a disk
 * again that it has open already (dm_get_table_device(), drivers/md/dm.c), so the guard does not see where the new table
 * leads.  Only device-mapper knows which map is meant, so none gets a table while a guarded one is leased or in use. */
static __always_inline int unanswered_table(void)
{
	int error = 0;

	bpf_for_each_map_elem(&guard, find_map_in_use, &error, 0);
	return error;
}

#endif
