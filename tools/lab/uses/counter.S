/* SPDX-License-Identifier: GPL-2.0-or-later */
/* All the firmware of a guest that is migrated: 18 times a second it fills the next sector of its IDE disk with that
 * sector's number.  It runs inside an emulated node, where a real system would take an hour to boot. */
	.code16
	.macro put value, port
	mov \value, %al
	mov $\port, %dx
	out %al, %dx
	.endm

	.text
start:	xor %bx, %bx
	mov %bx, %ds
	mov %bx, %ss
	mov $0x7000, %sp
	movw $tick - start, 0x20	/* interrupt 8 */
	movw $0xf000, 0x22
	put $0x11, 0x20			/* the interrupt controller passes on the timer, and nothing else */
	put $0x08, 0x21
	put $0x04, 0x21
	put $0x01, 0x21
	put $0xfe, 0x21
	put $0x34, 0x43
	put $0, 0x40
	put $0, 0x40
	put $0xe0, 0x1f6		/* the first disk, by sector numbers */
	sti
next:	hlt
	mov $0x1f7, %dx
	in %dx, %al
	test $0x80, %al			/* still busy with the sector before */
	jnz next
	inc %bx
	put $1, 0x1f2
	put %bl, 0x1f3
	put %bh, 0x1f4
	put $0, 0x1f5
	put $0x30, 0x1f7		/* WRITE SECTORS */
	mov $0x1f0, %dx
	mov %bx, %ax
	mov $256, %cx
fill:	out %ax, %dx
	loop fill
	jmp next

tick:	push %ax
	mov $0x20, %al
	out %al, $0x20
	pop %ax
	iret

	.org 0xfff0			/* a CPU begins here */
	ljmp $0xf000, $0
	.org 0x10000
