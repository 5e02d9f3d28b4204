-- The table of a busy service: ten kinds, mostly finished. Callers replace ROWS by a number.
set session_replication_role = replica;
insert into handover.tasks (name, run, kind, args, stage, limit_key, limit_max, wake_at, error, output, queued_ms, ended_ms, delete_after)
select case when kind = 'page' then 'import/' || i / 1000 * 1000 || '~0000000a/' || i else kind || '/' || i end,
    (lpad(to_hex(at_ms), 12, '0') || '7000800000000000000a')::uuid, kind, decode('c0', 'hex'), stage,
    case when kind = 'sync' then 'supplier' when kind = 'invoice' then 'customer/' || i % 997 end,
    case when kind in ('sync', 'invoice') then handover.no_limit() end,
    case when stage = 'started' then now() + '1 day' end, case when stage = 'failed' then 'the supplier is down' end,
    case when stage = 'finished' then decode('c0', 'hex') end, at_ms,
    case when has_ended then at_ms + 200 end, case when has_ended then now() + '1 day' end
-- A run every half second, up to now. The last tenth waits.
from generate_series(1, ROWS) i,
    lateral (select handover.unix_ms(now()) - (ROWS + 1 - i) * 500::bigint) created (at_ms),
    lateral (select ('{import,page,email,export,invoice,report,resize,sync,trial,webhook}'::text[])[1 + i % 10]) k (kind),
    lateral (select case
        when i > ROWS * 0.9 then case when kind in ('sync', 'invoice') then 'blocked' else 'ready' end
        when i > ROWS * 0.7 and kind = 'trial' then 'started'
        when i % 199 = 0 then 'failed'
        when i % 991 = 0 then 'cancelled'
        else 'finished' end) s (stage),
    lateral (select stage in ('finished', 'failed', 'cancelled')) e (has_ended);
reset session_replication_role;
