-- What users' calls do in place of index scans at the isolation level `serializable`.
--
-- Postgres records such a scan as a read of the whole index page. Two transactions that each read and
-- write one page abort each other, even if their tasks differ. `insert … on conflict` finds a row
-- without that record, and a statement that names the row's ctid records only that row.
-- The SQLSTATE HO999 rolls a block back, and never leaves its function.

create or replace function handover.is_serializable() returns boolean language sql stable as $$
    select current_setting('transaction_isolation') = 'serializable'
$$;

-- Reads a name's row at any isolation level, and keeps no lock. All fields are null without a row.
create or replace function handover.find_task(a_name text) returns handover.found_task
language plpgsql set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    task handover.found_task;
begin
    if handover.is_serializable() and a_name is not null then
        begin
            perform set_config('lock_timeout', '20ms', true), set_config('handover_probe.task', '', true);
            -- The condition is never true. It only passes the row out.
            insert into handover.tasks as t (name, run, kind, stage) values (a_name, gen_random_uuid(), '', 'started')
            on conflict (name) do update set has_open_fence = true
            where set_config('handover_probe.task', row(t.ctid, t.run, t.kind, t.stage, t.owner,
                t.delete_after is not null, t.cancelling is not null, t.has_open_fence, t.undo is not null)::text, true) is null;
            task := nullif(current_setting('handover_probe.task'), '')::handover.found_task;
            raise sqlstate 'HO999';
        exception when sqlstate 'HO999' then
            return task;
        when lock_not_available or deadlock_detected or serialization_failure or insufficient_privilege or read_only_sql_transaction then
            -- Another transaction uses this very task, or the caller may only read.
        end;
    end if;
    select ctid, run, kind, stage, owner, delete_after is not null, cancelling is not null, has_open_fence, undo is not null
    into task from handover.tasks where name = a_name;
    return task;
end $$;

-- Deletes a name's follow-up at any isolation level, and returns its id.
create or replace function handover.remove_follow_up(a_name text) returns uuid
language plpgsql set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    nobody constant uuid := '00000000-0000-0000-0000-000000000000';
    at tid;
    removed uuid;
begin
    if handover.is_serializable() and has_table_privilege('handover.follow_ups', 'insert') then
        insert into handover.follow_ups as f (name, run, kind) values (a_name, nobody, '')
        on conflict (name) do update set run = f.run returning ctid into at;
        delete from handover.follow_ups where ctid = at returning nullif(run, nobody) into removed;
    else
        delete from handover.follow_ups where name = a_name returning run into removed;
    end if;
    return removed;
end $$;

-- Does the work of handover.finish_cancelled for one locked row.
create or replace function handover.finish_cancelled_at(at tid, retention interval, is_fenced boolean) returns void language plpgsql as $$
declare
    t record;
begin
    select name, run, keeper, limit_key, waiters, paused and wake_at is null as is_kept into t from handover.tasks where ctid = at;
    update handover.tasks
    set stage = 'cancelled', output = null, error = null, keeper = null, held = false, state = handover.remains(name, state),
        delete_after = clock_timestamp() + handover.retention_of(kind, retention),
        wake_at = null, quarantine = null, cancelling = null, command = null,
        ended_ms = handover.unix_ms(clock_timestamp()), has_open_fence = is_fenced, undo = null,
        commands = case when undo is null then commands else handover.with_command(commands, 'cancel without undo') end
    where ctid = at;
    insert into handover.notices (keeper, name, run) select t.keeper, t.name, t.run where t.keeper is not null;
    if t.keeper is null and t.is_kept then
        insert into handover.notices (keeper, name, run) select session, t.name, t.run from handover.sessions;
    end if;
    insert into handover.notices (keeper, name, run) select handover.waiter(unnest(t.waiters)), t.name, t.run;
    insert into handover.freed (limit_key) select t.limit_key where t.limit_key is not null;
end $$;

-- Changes a name's tally: an upper bound for the bytes that serializable transactions have added to
-- its inbox. They count the inbox only when the tally exceeds `most`. Returns the new tally, or null
-- if another transaction uses it. The tally is a consumed signal of no run, and expires with the name.
create or replace function handover.add_to_tally(a_name text, bytes integer, most integer) returns integer
language plpgsql set lock_timeout = '1ms' as $$
declare
    tally integer;
begin
    insert into handover.signals as s (name, run, id, signal, size, is_consumed)
    values (a_name, '00000000-0000-0000-0000-000000000000', 0, '', bytes, true)
    on conflict (name, run, id) do update set size = least(s.size + bytes, most + 1) returning size into tally;
    return tally;
exception when lock_not_available or serialization_failure or insufficient_privilege then
    return null;
end $$;
