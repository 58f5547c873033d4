/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Protection: a slip of root does not take the gate out of force.  enforcerd lists in the table "parts" what is protected.
 * This stops accidents only: root may unlock it, and may call any process one of ours. */
#ifndef PROTECT_H
#define PROTECT_H

#include "loops.h"
#include "note.h"

#define NSEC_PER_SEC 1000000000ULL
#define HARMLESS_SIGNALS (1 | 1 << SIGHUP | 1 << SIGINT | 1 << SIGTERM | 1 << SIGCONT) /* signal 0 only looks */

/* True if this task must leave the part alone.  The audit log is told. */
static __noinline bool keeps(__u32 kind, __u32 dev, __u64 id)
{
	struct enf_part part = { .kind = kind, .dev = dev, .id = id };
	struct enf_event *e;
	__u64 *until_ns;
	__u32 zero = 0;

	if (!bpf_map_lookup_elem(&parts, &part))
		return false; /* not ours, or the settings ask for no protection */
	if (!enforcing())
		return false; /* the gate is out of force */
	if (bpf_get_current_pid_tgid() >> 32 == 1 || is_self())
		return false; /* the service manager, or we ourselves */
	until_ns = bpf_map_lookup_elem(&unlocked, &zero);
	if (until_ns && bpf_ktime_get_boot_ns() < *until_ns)
		return false; /* "enforcer unlock" */
	e = new_event(ENF_EV_PROTECTED);
	if (e) {
		e->mode = kind;
		bpf_ringbuf_submit(e, BPF_RB_FORCE_WAKEUP);
	}
	return true;
}

/* "enforcer unlock" runs this.  The event waits in the ring buffer if no daemon runs. */
SEC("syscall")
int unlock(__u32 *wanted_s)
{
	__u32 zero = 0, seconds = *wanted_s < ENF_UNLOCK_S ? *wanted_s : ENF_UNLOCK_S;
	__u64 *until_ns = bpf_map_lookup_elem(&unlocked, &zero);
	struct enf_event *e = new_event(ENF_EV_UNLOCKED);

	if (until_ns)
		*until_ns = bpf_ktime_get_boot_ns() + seconds * NSEC_PER_SEC;
	if (e) {
		e->mode = seconds;
		bpf_ringbuf_submit(e, BPF_RB_FORCE_WAKEUP);
	}
	return 0;
}

static __always_inline void *behind_descriptor(const void *field)
{
	struct file *file;
	__u32 fd = 0;

	bpf_probe_read_kernel(&fd, sizeof(fd), field);
	file = open_file(fd);
	return BPF_CORE_READ(file, private_data);
}

/* Linux 6.15 has added an argument to this hook, so the result of the program before is not read.  The kernel calls no
 * program after one that has refused. */
SEC("lsm/bpf")
int BPF_PROG(protect_objects, int cmd, union bpf_attr *attr)
{
	struct bpf_link *link;
	struct bpf_map *map;

	switch (cmd) {
	case BPF_MAP_UPDATE_ELEM: case BPF_MAP_DELETE_ELEM: case BPF_MAP_LOOKUP_AND_DELETE_ELEM: case BPF_MAP_FREEZE:
		map = behind_descriptor(&attr->map_fd);
		break;
	case BPF_MAP_UPDATE_BATCH: case BPF_MAP_DELETE_BATCH: case BPF_MAP_LOOKUP_AND_DELETE_BATCH:
		map = behind_descriptor(&attr->batch.map_fd);
		break;
	case BPF_LINK_DETACH: case BPF_LINK_UPDATE: /* the descriptor comes first in both */
		link = behind_descriptor(&attr->link_detach.link_fd);
		return bounded(keeps(ENF_PART_LINK, 0, BPF_CORE_READ(link, id)) ? -EPERM : 0);
	default:
		return 0; /* it changes nothing that is in force */
	}
	return bounded(keeps(ENF_PART_TABLE, 0, BPF_CORE_READ(map, id)) ? -EPERM : 0);
}

static __always_inline bool keeps_pins(struct inode *inode)
{
	return inode->i_sb->s_magic == BPF_FS_MAGIC && keeps(ENF_PART_PINS, inode->i_sb->s_dev, inode->i_ino);
}

SEC("lsm/inode_unlink")
int BPF_PROG(protect_pin, struct inode *dir, struct dentry *dentry, int ret)
{
	if (ret)
		return ret; /* another module has refused already */
	return bounded(keeps_pins(dir) ? -EPERM : 0);
}

SEC("lsm/inode_rename")
int BPF_PROG(protect_pin_name, struct inode *old_dir, struct dentry *moved, struct inode *new_dir, struct dentry *replaced, int ret)
{
	if (ret)
		return ret; /* another module has refused already */
	if (old_dir->i_sb->s_magic != BPF_FS_MAGIC)
		return 0; /* nearly every rename */
	if (keeps_pins(old_dir) || keeps_pins(new_dir))
		return -EPERM; /* a pin would go, or be replaced */
	return bounded(keeps(ENF_PART_PINS, old_dir->i_sb->s_dev, BPF_CORE_READ(moved, d_inode, i_ino)) ? -EPERM : 0);
}

/* Before Linux 6.8 a mount has only an id that the next mount gets again.  That will do for the mount of the pins, whose
 * filesystem lasts as long as the gate.  The upcall mount ends with the daemon, so it stays unprotected there. */
SEC("lsm/sb_umount")
int BPF_PROG(protect_mount, struct vfsmount *mnt, int flags, int ret)
{
	struct mount *m = (void *)mnt - bpf_core_field_offset(struct mount, mnt);

	if (ret)
		return ret; /* another module has refused already */
	if (bpf_core_field_exists(m->mnt_id_unique) && keeps(ENF_PART_MOUNT, 0, BPF_CORE_READ(m, mnt_id_unique)))
		return -EPERM;
	if (mnt->mnt_sb->s_magic != BPF_FS_MAGIC)
		return 0; /* nearly every umount */
	return bounded(keeps(ENF_PART_MOUNT, mnt->mnt_sb->s_dev, BPF_CORE_READ(m, mnt_id)) ? -EPERM : 0);
}

SEC("lsm/task_kill")
int BPF_PROG(protect_process, struct task_struct *target, struct kernel_siginfo *info, int signal, const struct cred *cred, int ret)
{
	if (ret)
		return ret; /* another module has refused already */
	if (signal < 32 && HARMLESS_SIGNALS >> signal & 1)
		return 0; /* our processes handle these, and end in order */
	if (!is_ours(target))
		return 0; /* nearly every signal */
	if ((__u32)BPF_CORE_READ(target, real_parent, tgid) == bpf_get_current_pid_tgid() >> 32)
		return 0; /* whoever started it supervises it */
	return bounded(keeps(ENF_PART_PROCESSES, 0, 0) ? -EPERM : 0);
}

/* A debugger stops the process.  If that is the keeper, the node loses its leases. */
SEC("lsm/ptrace_access_check")
int BPF_PROG(protect_from_tracer, struct task_struct *target, unsigned int mode, int ret)
{
	if (ret)
		return ret; /* another module has refused already */
	if (!(mode & PTRACE_MODE_ATTACH) || !is_ours(target))
		return 0; /* a look, as by ps(1), or another process */
	return bounded(keeps(ENF_PART_PROCESSES, 0, 0) ? -EPERM : 0);
}

/* ftrace calls the LSM and tracing programs, so kernel.ftrace_enabled=0 would silence them.  1 permits, 0 is EPERM. */
SEC("cgroup/sysctl")
int protect_tracing(struct bpf_sysctl *ctx)
{
	__u64 name[2] = {};
	char value[2] = {};

	if (!ctx->write)
		return 1; /* it is only read */
	bpf_sysctl_get_name(ctx, (char *)name, sizeof(name), BPF_F_SYSCTL_BASE_NAME);
	if (name[0] != WORD('f', 't', 'r', 'a', 'c', 'e', '_', 'e') || name[1] != WORD('n', 'a', 'b', 'l', 'e', 'd', 0, 0))
		return 1; /* another setting */
	bpf_sysctl_get_new_value(ctx, value, sizeof(value));
	if (value[0] == '1')
		return 1; /* it is switched on */
	return !keeps(ENF_PART_TRACING, 0, 0);
}

#endif
