;; Keeps the longest value; of equally long ones, the latest. It needs no compiler:
;;
;;   tombolo ctl merge try longest.wat short 'much longer'
(module
  (memory (export "memory") 1)

  ;; Adds enough pages of 64 KiB, and returns the address of the first.
  (func (export "alloc") (param $bytes i32) (result i32)
    (i32.shl
      (memory.grow (i32.add (i32.shr_u (local.get $bytes) (i32.const 16)) (i32.const 1)))
      (i32.const 16)))

  ;; Each value has 24 bytes: its address is at offset 0, and its length at offset 4.
  (func (export "merge")
    (param $key i32) (param $key_len i32) (param $value i32) (param $count i32) (result i64)
    (local $best i32)
    (local.set $best (local.get $value))
    (loop $next
      (if (i32.ge_u (i32.load offset=4 (local.get $value)) (i32.load offset=4 (local.get $best)))
        (then (local.set $best (local.get $value))))
      (local.set $value (i32.add (local.get $value) (i32.const 24)))
      (br_if $next (local.tee $count (i32.sub (local.get $count) (i32.const 1)))))
    (i64.or
      (i64.shl (i64.load32_u (local.get $best)) (i64.const 32))
      (i64.load32_u offset=4 (local.get $best)))))
