/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Superblocks: none on a guarded device is handed out, attached or made writable without a live lease. */
#ifndef SUPERS_H
#define SUPERS_H

#include "gate.h"
#include "ledger.h"

/* A btrfs has no device of its own.  While it is outdated, the guard's table has an entry under the number that it gives
 * itself (enforcer/daemon/checks/outdated_watch.py). */
static __always_inline bool is_btrfs(struct super_block *sb)
{
	return sb->s_magic == BTRFS_SUPER_MAGIC;
}

/* A superblock on a guarded device without a live lease is neither handed out nor attached. */
static __always_inline int check_superblock(struct super_block *sb)
{
	struct block_device *bdev = sb->s_bdev;
	struct enf_guard *g;
	__u32 dev;

	if ((!bdev && !is_btrfs(sb)) || !enforcing())
		return 0; /* no device of its own: the gate has judged it */
	dev = bdev ? bdev->bd_dev : sb->s_dev;
	g = bpf_map_lookup_elem(&guard, &dev);
	if (!g || g->state == ENF_UNGUARDED || g->state == ENF_UNKNOWN || g->flags & ENF_GUARD_AUDIT || live(g, dev))
		return 0; /* unguarded, only watched, or ours; an unknown one could not have been opened */
	if (sb->s_flags & SB_RDONLY && has_reader(dev))
		return 0; /* a reader may have no lease */
	alarm(ENF_ALARM_UNLEASED_SUPERBLOCK, dev);
	return bounded(g->error ? g->error : -EBUSY);
}

SEC("lsm.s/sb_kern_mount")
int BPF_PROG(check_kern_mount, struct super_block *sb, int ret)
{
	struct enf_task *t = this_task();
	int late;

	if (ret)
		return ret; /* another module has refused already */
	if (t && t->late_refusal) {
		late = t->late_refusal;
		t->late_refusal = 0;
		drop_idle_task(t);
		alarm(ENF_ALARM_REFUSED_BUT_MOUNTED, 0);
		return bounded(late); /* refused, but it joined a live superblock */
	}
	return check_superblock(sb);
}

SEC("lsm/move_mount")
int BPF_PROG(check_move_mount, const struct path *from_path, const struct path *to_path, int ret)
{
	if (ret)
		return ret; /* another module has refused already */
	return check_superblock(from_path->mnt->mnt_sb);
}

/* In place of check_move_mount where the kernel has a hook for each mount operation. */
SEC("lsm/mount_move")
int BPF_PROG(check_mount_move, const struct path *from_path, const struct path *to_path, int ret)
{
	if (ret)
		return ret; /* another module has refused already */
	return check_superblock(from_path->mnt->mnt_sb);
}

/* The hook is not told what a remount changes.  But the kernel makes no filesystem writable on a read-only device
 * (reconfigure_super(), fs/super.c), and btrfs none whose members were read-only when it opened them (btrfs_remount_rw()). */
static __always_inline int check_reader(struct block_device *bdev, __u32 dev)
{
	struct enf_guard *g = bpf_map_lookup_elem(&guard, &dev);

	if (is_read_only(bdev))
		return 0; /* it stays a reader */
	if (enforcing() && !(g && (g->state == ENF_UNGUARDED || g->flags & ENF_GUARD_AUDIT)))
		return bounded(g && g->error ? g->error : -EBUSY); /* the device has become writable behind the gate's back */
	bpf_map_delete_elem(&readers, &dev);
	return 0; /* nothing is refused there; the daemon finds an ordinary use */
}

SEC("lsm.s/sb_remount")
int BPF_PROG(check_remount, struct super_block *sb, void *mnt_opts, int ret)
{
	struct block_device *bdev = BPF_CORE_READ(sb, s_bdev);
	__u32 dev = BPF_CORE_READ(bdev, bd_dev);

	if (ret)
		return ret; /* another module has refused already */
	if (!(sb->s_flags & SB_RDONLY))
		return 0; /* it is writable already: a remount takes away or changes nothing that matters */
	if (has_reader(dev))
		return check_reader(bdev, dev);
	return check_superblock(sb); /* s_umount is held: the table decides, nobody is asked */
}

/* A rule may want somebody stopped first, or named.  The umount itself goes on, whatever the answer is. */
static __noinline int ask_umount(struct vfsmount *mnt, __u32 dev)
{
	struct mount *m = (void *)mnt - bpf_core_field_offset(struct mount, mnt);
	struct enf_ask *a = new_ask(ENF_OP_UMOUNT);

	if (!a)
		return 0; /* no room to ask */
	a->dev = dev;
	a->arg = BPF_CORE_READ(m, mnt_id);
	put_ask(a);
	drop_ask();
	return 0;
}

SEC("lsm.s/sb_umount")
int BPF_PROG(note_umount, struct vfsmount *mnt, int flags, int ret)
{
	struct super_block *sb = mnt->mnt_sb;
	struct block_device *bdev = BPF_CORE_READ(sb, s_bdev);
	struct enf_config *c = the_config();
	struct enf_guard *g;
	struct enf_event *e;
	__u32 dev;

	if (ret)
		return ret; /* another module has refused already */
	if (!bdev)
		return 0; /* no device of its own */
	dev = BPF_CORE_READ(bdev, bd_dev);
	if (c && c->enforce && c->umounts_asked && !(flags & (MNT_FORCE | MNT_DETACH | MNT_EXPIRE)) && may_mount_devices())
		ask_umount(mnt, dev);
	g = bpf_map_lookup_elem(&guard, &dev);
	if (!g || g->state == ENF_UNGUARDED)
		return 0; /* nothing of ours */
	e = new_event(ENF_EV_UMOUNT);
	if (e) {
		e->dev = dev;
		e->intent = new_intent();
		e->mode = flags;
		bpf_probe_read_kernel_str(e->fstype, sizeof(e->fstype), BPF_CORE_READ(sb, s_type, name));
		bpf_ringbuf_submit(e, BPF_RB_FORCE_WAKEUP);
	}
	return 0; /* an umount is never refused for want of an answer */
}

SEC("lsm/sb_free_security")
int BPF_PROG(note_super_gone, struct super_block *sb)
{
	__u64 key = (__u64)sb;
	struct enf_super *s = bpf_map_lookup_elem(&supers, &key);
	__u32 dev = sb->s_dev;

	if (is_btrfs(sb))
		bpf_map_delete_elem(&guard, &dev); /* the next filesystem may get that number */
	if (!s)
		return 0; /* never mounted, or without a device */
	dev = s->dev;
	bpf_map_delete_elem(&supers, &key);
	report_use(ENF_EV_SB_GONE, dev, 0, key, false, true);
	return 0;
}

#endif
