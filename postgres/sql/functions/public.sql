-- The functions that users call. docs/reference/sql.md describes them.
--
-- Calls for different tasks neither wait for nor abort each other. A call that waits for another
-- transaction's call for the same task says so. It then acts like an update of that task's row:
-- transactions that make several such calls must make them in the same order, and at
-- `repeatable read` and `serializable` the waiting transaction fails with 40001, and must be retried.

-- For users: starts a task when the caller's transaction commits, or joins the run that the name
-- has. Returns the run's id. Waits for a transaction that is creating a run with the same name.
create or replace function handover.start(
    name text, kind text, args jsonb default 'null', priority integer default 0, not_before timestamptz default null,
    limit_key text default null, limit_max integer default null, again boolean default false
) returns uuid language plpgsql as $$
begin
    return handover.start_checked(name, kind, args, priority, not_before, limit_key, limit_max, coalesce(again, false), false);
end $$;

-- For users: makes sure that a run of this name starts after the caller's transaction commits.
-- Returns that run's id. Waits for a transaction that is creating the same run or follow-up, or is
-- cancelling the task before its start. Two transactions that each call this function and then
-- handover.cancel for the same task can deadlock.
create or replace function handover.follow_up(
    name text, kind text, args jsonb default 'null', priority integer default 0, not_before timestamptz default null,
    limit_key text default null, limit_max integer default null
) returns uuid language plpgsql as $$
begin
    return handover.start_checked(name, kind, args, priority, not_before, limit_key, limit_max, true, true);
end $$;

-- For users: cancels a task, its follow-up and its attached descendants. Returns false if the task
-- is unknown or has ended. Never waits for a fenced transaction: see fences.sql. Waits for a
-- transaction that has cancelled the task, or has joined it with handover.follow_up. At
-- `repeatable read` and `serializable`, fails with 40001 if the row has changed since the snapshot.
-- A run with undos stays cancelling until a node has undone its work, also if it has failed.
-- Any other failed run is cancelled only if that reaches a descendant.
create or replace function handover.cancel(name text) returns boolean language plpgsql as $$
begin
    return handover.cancel_by_name(name, true);
end $$;

-- For users: as handover.cancel, but ends the run at once, whatever it has to undo. Its descendants
-- still undo their work. Keeps a follow-up that was requested since an earlier cancel.
create or replace function handover.cancel_without_undo(name text) returns boolean language plpgsql as $$
begin
    return handover.cancel_by_name(name, false);
end $$;

create or replace function handover.cancel_by_name(name text, undoes boolean) returns boolean
language plpgsql set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    -- For kinds that no node has recorded.
    retention constant interval := '7 days';
    task handover.found_task;
    is_fenced boolean;
begin
    -- Repeats only if another transaction changes the row meanwhile.
    loop
        task := handover.find_task(name);
        task.has_ended := task.has_ended and not task.has_undo
            and not (task.stage = 'failed' and handover.has_open_descendants(name, task.run));
        exit when task.has_ended is not false;
        select t.ctid into task.at from handover.tasks t
        where t.ctid = task.at and t.run = task.run and (t.delete_after is null or t.stage = 'failed') for no key update;
        exit when found;
    end loop;
    if task.is_cancelling and not undoes then
        -- The follow-up waits for this very end.
        insert into handover.chores (what, name) values ('follow_up', cancel_by_name.name);
    elsif not handover.is_serializable() then
        perform handover.drop_follow_ups(array[name]);
    elsif task.run is not null then
        perform handover.remove_follow_up(name);
    end if;
    if task.has_ended is not false then
        return false;
    elsif task.has_undo and undoes then
        perform handover.request_undo(array[task.at], retention);
        -- A child that is being created now is cancelled before the first undo.
        perform handover.cascade(name, task.run, retention, null);
        return true;
    end if;
    -- The stronger lock conflicts with transactions that are fenced or create a child, and keeps them out.
    perform from handover.tasks t where t.ctid = task.at for update skip locked;
    is_fenced := not found;
    if handover.is_serializable() then
        perform handover.finish_cancelled_at(task.at, retention, is_fenced);
    else
        if task.has_undo then
            update handover.tasks t set undo = null, commands = handover.with_command(t.commands, 'cancel without undo') where t.ctid = task.at;
        end if;
        perform handover.finish_cancelled(array[name], retention, null);
        update handover.tasks t set has_open_fence = true where t.name = cancel_by_name.name and is_fenced;
    end if;
    perform handover.cascade(name, task.run, retention, null);
    if is_fenced then
        perform handover.revoke_token(name, task.run);
        insert into handover.chores (what, name, run, retention) values ('cancel', cancel_by_name.name, task.run, retention);
    end if;
    -- Never skipped, because the caller's transaction may commit much later.
    perform pg_notify('handover', '');
    return true;
end $$;

-- For users: sends a signal when the caller's transaction commits. Returns false if the key repeats.
-- With a kind, first starts the task unless the name has a run. Waits for a transaction that has sent
-- the same key.
create or replace function handover.signal(
    name text, signal text, value jsonb default 'null', key text default null, kind text default null, args jsonb default 'null'
) returns boolean language plpgsql as $$
declare
    hash bytea := sha256(convert_to(signal || chr(10) || coalesce(key, gen_random_uuid()::text), 'UTF8'));
    outcome text;
begin
    perform handover.check_name('name', name, 255), handover.check_name('signal', signal, 255);
    if key = '' then
        raise exception 'handover: the key is empty: pass the id of the event, or no key' using errcode = 'invalid_parameter_value';
    elsif handover.exceeds(null, value, 49152) then
        raise exception 'handover: a signal takes 49152 bytes at most, as text and encoded: put the data into a table, and pass its key'
            using errcode = 'invalid_parameter_value';
    elsif kind is not null then
        perform handover.start(name, kind, args);
    end if;
    outcome := handover.signal_2(name, ('x' || encode(substr(hash, 1, 8), 'hex'))::bit(64)::bigint, signal, null, coalesce(value, 'null'), null);
    if outcome is null then
        raise exception 'handover: no task is named %: check the name, or pass kind and args to start the task', name using errcode = 'HO004';
    elsif outcome = 'ended' then
        raise exception 'handover: the task % has ended, and reads no more signals: start a new run first', name using errcode = 'HO005';
    elsif outcome = 'full' then
        raise exception 'handover: the inbox of % is full, at 1000 unread signals or 4 MiB: try again later, and check that the task reads its signals', name
            using errcode = 'HO006';
    end if;
    return outcome = 'stored';
end $$;

-- For users: sends a signal that the name's run reads, or else its next run, which is started with
-- this kind and these args. Returns false if the key repeats. Waits for a transaction that has sent
-- the same key, or is creating the name's first run.
create or replace function handover.signal_or_follow_up(
    name text, signal text, value jsonb default 'null', key text default null, kind text default null, args jsonb default 'null'
) returns boolean language plpgsql as $$
declare
    hash bytea := sha256(convert_to(signal || chr(10) || coalesce(key, gen_random_uuid()::text), 'UTF8'));
    outcome text;
begin
    perform handover.check_name('name', name, 255), handover.check_name('signal', signal, 255), handover.check_name('kind', kind, 64);
    if key = '' then
        raise exception 'handover: the key is empty: pass the id of the event, or no key' using errcode = 'invalid_parameter_value';
    elsif handover.exceeds(null, value, 49152) or handover.exceeds(null, args, 4096) then
        raise exception 'handover: a signal takes 49152 bytes at most and its args 4096, as text and encoded: put the data into a table, and pass its key'
            using errcode = 'invalid_parameter_value';
    end if;
    outcome := handover.forward_signal_3(name, handover.new_run_id(), kind, null, coalesce(args, 'null'),
        ('x' || encode(substr(hash, 1, 8), 'hex'))::bit(64)::bigint, signal, null, coalesce(value, 'null'), null);
    if outcome like 'kind%' then
        raise exception 'handover: the name % has a run of kind %: choose another name', name, substr(outcome, 6) using errcode = 'unique_violation';
    elsif outcome = 'full' then
        raise exception 'handover: the inbox of % is full, at 1000 unread signals or 4 MiB: try again later, and check that the task reads its signals', name
            using errcode = 'HO006';
    end if;
    return outcome = 'stored';
end $$;

-- For users: fails the caller's transaction unless the token is the task's newest, and keeps claims
-- out until the transaction ends. The commit fails if handover.cancel has cancelled the task since.
-- Waits for a transaction that was cancelling the task before, so call it before you lock any row.
create or replace function handover.fence(name text, epoch bigint, session text) returns void
language plpgsql set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    at tid;
    task record;
begin
    -- A process that freezes inside this transaction must not keep the task from all other nodes.
    if current_setting('idle_in_transaction_session_timeout')::interval not between '1 ms' and '60 s' then
        perform set_config('idle_in_transaction_session_timeout', '60s', true);
    end if;
    if handover.is_serializable() then
        at := (handover.find_task(name)).at;
        select t.run, t.epoch, t.owner, t.stage into task from handover.tasks t where t.ctid = at for key share;
    else
        select t.run, t.epoch, t.owner, t.stage into task from handover.tasks t where t.name = fence.name for key share;
    end if;
    if task.epoch is distinct from epoch then
        -- A run that was set aside knows only its first name. '.' is the character after '-'.
        select t.name, t.run, t.epoch, t.owner, t.stage into task from handover.tasks t
        where t.name > fence.name || '.failed-' and t.name < fence.name || '.failed.' and t.epoch = fence.epoch for key share;
        name := coalesce(task.name, name);
    end if;
    if (task.epoch = epoch and task.owner = session and task.stage = 'started' and epoch >> 40 = handover.generation()) is not true then
        raise exception 'handover: this copy of % has lost the task, or the database has failed over', name
            using errcode = 'HO001';
    end if;
    insert into handover.fences (name, run) values (fence.name, task.run);
end $$;

-- For users: sets the W3C trace context of the tasks and signals that the rest of this transaction
-- creates. After an invalid or null traceparent they have none.
create or replace function handover.set_trace(traceparent text, tracestate text default null) returns void language plpgsql as $$
declare
    -- The characters that Rust trims. As bytes, because SQL_ASCII has no Unicode escapes.
    spaces constant text := convert_from(decode('090a0b0c0d20c285c2a0e19a80e28080e28081e28082e28083e28084e28085e28086'
        || 'e28087e28088e28089e2808ae280a8e280a9e280afe2819fe38080', 'hex'), 'UTF8');
    parent text collate "C" := lower(btrim(traceparent, spaces) collate "C");
    state text collate "C" := btrim(tracestate, spaces);
begin
    perform set_config('handover_trace.context', case
        when parent ~ '^00-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}$'
        then parent || case when octet_length(state) <= 512 and state !~ '[^ -~]' then state else '' end
        else '' end, true);
end $$;

-- To be called once after a restore from a dump, before nodes connect. The same dump may be restored again, and only the
-- clock tells the two apart.
create or replace function handover.restored() returns void language sql as $$
    select setval('handover.epochs',
        greatest(nextval('handover.epochs'), (extract(epoch from clock_timestamp() - '2026-01-01Z') * 250)::bigint));
    select handover.restore_meta(0), handover.catch_up_sequences();
    update handover.meta set generation_offset = generation_offset + 1000
$$;

-- For users: for a server whose timeline stays the same in a failover. Each start of the server
-- then begins a new generation.
create or replace function handover.ignore_timeline() returns void language sql as $$
    select handover.restore_meta(0);
    update handover.meta set ignores_timeline = true
$$;

-- For users: admits nodes with this cluster name from now on, and no others.
create or replace function handover.rename_cluster(name text) returns void language sql as $$
    select handover.restore_meta(0);
    update handover.meta set cluster = name
$$;
