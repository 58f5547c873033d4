/* SPDX-License-Identifier: GPL-2.0-or-later */
/* A loop device gets the device that it lies on as an open file.  Opening that was judged like any other open, so what is
 * left to judge is whether a rule is against loop devices there. */
#ifndef LOOPS_H
#define LOOPS_H

#include "verdict.h"

static __always_inline bool is_loop(struct file *file)
{
	return (file->f_inode->i_mode & S_IFMT) == S_IFBLK && file->f_inode->i_rdev >> 20 == LOOP_MAJOR;
}

static __always_inline bool attaches(unsigned int cmd)
{
	return cmd == LOOP_SET_FD || cmd == LOOP_CHANGE_FD || cmd == LOOP_CONFIGURE;
}

/* A loop device on a regular file lies on no LUN, like an empty one.  So the policy says the same of both. */
static __always_inline bool stays_unguarded(__u32 dev, unsigned int cmd, unsigned long arg)
{
	struct enf_guard *g = bpf_map_lookup_elem(&guard, &dev);
	struct file *below;
	__u32 fd = arg;

	if (!g || g->state != ENF_UNGUARDED || !attaches(cmd))
		return false;
	if (cmd == LOOP_CONFIGURE && bpf_probe_read_user(&fd, sizeof(fd), (void *)arg))
		return false;
	below = open_file(fd);
	return (BPF_CORE_READ(below, f_inode, i_mode) & S_IFMT) == S_IFREG;
}

static __always_inline void note_loop(struct file *file, unsigned int cmd, unsigned long arg)
{
	__u32 dev = file->f_inode->i_rdev;
	struct enf_event *e;

	if (!is_loop(file) || !(attaches(cmd) || cmd == LOOP_CLR_FD))
		return; /* what lies below stays */
	note_change(dev, 0);
	if (!stays_unguarded(dev, cmd, arg))
		bpf_map_delete_elem(&guard, &dev); /* unknown until it is classified again */
	e = new_event(ENF_EV_DEVICE_CHANGED);
	if (!e)
		return; /* counted as lost; the kernel's uevent follows */
	e->dev = dev;
	bpf_ringbuf_submit(e, BPF_RB_FORCE_WAKEUP);
}

/* The verdict about a loop device that gets a file: 0 or -errno.  waits: this hook can sleep until the daemon has
 * answered. */
static __always_inline int judge_loop(struct file *file, unsigned int cmd, unsigned long arg, bool waits)
{
	__u32 fd = arg, dev; /* in struct loop_config it comes first */
	int error, silence;
	struct file *below;
	struct enf_guard *g;
	struct enf_ask *a;
	long unread = 0;

	if (!is_loop(file) || !attaches(cmd) || !enforcing())
		return 0; /* no loop device gets a file, or switched off by the administrator */
	if (cmd == LOOP_CONFIGURE)
		unread = waits ? bpf_copy_from_user(&fd, sizeof(fd), (void *)arg) :
				 bpf_probe_read_user(&fd, sizeof(fd), (void *)arg);
	if (unread)
		return waits ? 0 : -EAGAIN; /* 0: the kernel answers EFAULT itself; otherwise it may only be swapped out */
	below = open_file(fd);
	if ((BPF_CORE_READ(below, f_inode, i_mode) & S_IFMT) != S_IFBLK)
		return 0; /* a file of a filesystem, whose mount was judged, or none */
	dev = BPF_CORE_READ(below, f_inode, i_rdev);
	g = bpf_map_lookup_elem(&guard, &dev);
	if (!g || !(g->flags & ENF_GUARD_LOOP))
		return 0; /* no rule is against it; or not classified yet, and then it can only be open for reading */
	silence = g->flags & ENF_GUARD_LOOP_REFUSE ? -EPERM : 0;
	a = new_ask(ENF_OP_LOOP);
	if (!a)
		return silence; /* no room to ask */
	a->dev = dev;
	a->cmd = cmd;
	a->arg = arg;
	a->flags = BPF_CORE_READ(below, f_mode) & FMODE_WRITE ? 0 : ENF_ASK_READ_ONLY;
	error = errno_of(a, waits ? put_ask(a) : NO_ANSWER, silence);
	drop_ask();
	return error; /* 0: permitted, under the lease that the open file keeps */
}

#endif
