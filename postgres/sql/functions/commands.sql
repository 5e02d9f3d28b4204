-- Pause, resume, retry and cancel: `command` for one run, and `control` for the pause or the rate of a
-- kind or a limit key. A pause, resume or cancel without a version reaches a running
-- task only through gossip: see versions.sql.

-- Makes failed runs wait again. The caller has locked them.
create or replace function handover.retry_runs(names text[]) returns void language plpgsql as $$
begin
    with queued as (
        update handover.tasks
        set stage = handover.waiting_stage(null, limit_key), not_before = null, error = null, delete_after = null,
            command_version = handover.next_version(command_version, 'resume'),
            commands = handover.with_command(commands, 'retry'),
            retried = true, lease = null, paused = false, deaths = 0, queued_ms = default, ended_ms = null
        -- A run that was set aside before its undos cannot continue, because they have undone its work.
        where name = any (names) and (error like '% (undone for the next run)' and name <> handover.first_name(name, run)) is not true
        returning limit_key
    )
    insert into handover.freed (limit_key) select distinct limit_key from queued where limit_key is not null;
    perform handover.notify();
end $$;

-- Retries the failure that ended at this time, from a state that follows its last one.
create or replace function handover.retry_from(
    a_name text, a_run uuid, a_ended_ms bigint, a_seq bigint, a_state bytea, seen bigint, out changed integer, out locked integer
) language plpgsql set lock_timeout = '2s' set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
begin
    perform handover.begin_command(seen);
    changed := 0;
    locked := 0;
    perform from handover.tasks where name = a_name and run = a_run for no key update skip locked;
    if not found then
        select count(*) into locked from handover.tasks where name = a_name and run = a_run;
        return;
    end if;
    update handover.tasks set seq = a_seq, state = a_state
    where name = a_name and stage = 'failed' and ended_ms is not distinct from a_ended_ms and seq = a_seq - 1
        and not handover.has_cancelled_parent(a_name);
    if found then
        changed := 1;
        perform handover.retry_runs(array[a_name]);
    end if;
end $$;

-- Ends the pause of runs that the caller has locked.
create or replace function handover.resume_runs(names text[]) returns void language plpgsql as $$
begin
    with queued as (
        update handover.tasks set stage = handover.waiting_stage(not_before, limit_key), wake_at = null, paused = false
        where name = any (names) and wake_at = handover.never() returning limit_key
    )
    insert into handover.freed (limit_key) select distinct limit_key from queued where limit_key is not null;
    update handover.tasks set paused = false, quarantine = null, deaths = 0, command = nullif(command, 'pause'),
        wake_at = case when paused and wake_at > now() then now() else wake_at end
    where name = any (names);
end $$;

-- Serves the write 'pause', and one command other than 'sleep'.
create or replace function handover.command(generation bigint, r handover.request) returns handover.reply language plpgsql as $$
declare
    t record;
    is_held boolean;
    takes_cancel boolean;
begin
    select run, kind, stage, held, epoch, paused, listens, wake_at, output, error, delete_after, cancelling, undo into t
    from handover.tasks where name = r.name for no key update skip locked;
    if t.run is distinct from r.run then
        if r.op = 'cancel' and exists (select from handover.follow_ups where name = r.name and run = r.run) then
            perform handover.drop_follow_ups(array[r.name]);
            return (r.at, case when exists (select from handover.follow_ups where name = r.name) then 'busy' else 'cancelled' end,
                null, null, null, null, null, null)::handover.reply;
        end if;
        return (r.at, handover.refusal(r), null, null, null, null, null, null)::handover.reply;
    end if;
    is_held := t.held and t.epoch >> 40 = generation;
    takes_cancel := r.op = 'cancel' and (t.delete_after is null or t.undo is not null
        or (t.stage = 'failed' and handover.has_open_descendants(r.name, r.run)));
    if takes_cancel and r.more ? 'without_undo' then
        perform from handover.tasks where name = r.name for update skip locked;
        if not found then
            return (r.at, 'busy', null, null, null, null, null, null)::handover.reply;
        end if;
        update handover.tasks set undo = null, commands = handover.with_command(commands, 'cancel without undo')
        where name = r.name and undo is not null;
        perform handover.cancel_run(r.name, r.run, handover.retention(r.more), null);
        return (r.at, 'cancelled', null, null, null, null, null, null)::handover.reply;
    elsif r.op = 'pause' then
        update handover.tasks set paused = true, stays_paused = true, command = nullif(command, 'pause')
        where name = r.name and t.stage not in ('later', 'blocked', 'ready') and not is_held and t.cancelling is null;
        return (r.at, 'paused', null, null, null, null, null, null)::handover.reply;
    elsif r.op = 'retry' and t.stage = 'failed' then
        if handover.has_cancelled_parent(r.name) then
            return (r.at, 'cancelled', null, null, null, null, null, null)::handover.reply;
        end if;
        perform handover.retry_runs(array[r.name]);
    elsif t.delete_after is not null and not takes_cancel then
        return (r.at, t.stage, null, t.error, null, null, null, t.output)::handover.reply;
    elsif r.more ? 'version' then
        return (r.at, handover.versioned_command(generation, r), null, t.kind, t.run, null, null, null)::handover.reply;
    elsif r.op = 'wake' and t.wake_at > clock_timestamp() and (t.listens or r.more ? 'always') and not t.paused then
        update handover.tasks set wake_at = now() where name = r.name;
        perform handover.notify();
    elsif r.op = 'mark_paused' and t.stage = 'started' and r.more ? 'quarantine' then
        update handover.tasks
        set paused = true, stays_paused = paused and (quarantine is null or stays_paused), quarantine = r.more->>'quarantine',
            crashed_revisions = handover.with_revision(crashed_revisions, revision), command = nullif(command, 'resume')
        where name = r.name;
    elsif r.op = 'mark_paused' and t.stage = 'started' and (t.cancelling is null or t.undo is null) then
        update handover.tasks set paused = true, stays_paused = true, command = nullif(command, 'resume') where name = r.name;
    elsif r.op = 'resume' then
        perform handover.resume_runs(array[r.name]);
        perform handover.notify() where t.paused and t.wake_at is not null;
    elsif r.op = 'cancel' then
        -- The stronger lock conflicts with transactions that are fenced or create a child.
        perform from handover.tasks where name = r.name for update skip locked;
        if not found then
            return (r.at, 'busy', null, null, null, null, null, null)::handover.reply;
        elsif not is_held then
            perform handover.cancel_run(r.name, r.run, handover.retention(r.more), null);
            return case when t.undo is null then (r.at, 'cancelled', null, null, null, null, null, null)::handover.reply
                else (r.at, 'run', null, t.kind, t.run, null, null, null)::handover.reply end;
        elsif t.cancelling is null then
            perform handover.drop_follow_ups(array[r.name]);
        end if;
        update handover.tasks set cancelling = handover.retention(r.more) where name = r.name;
        perform handover.cascade(r.name, r.run, handover.retention(r.more), 50);
    end if;
    return (r.at, 'run', null, t.kind, t.run, null, null, null)::handover.reply;
end $$;

-- Refuses an old primary, makes the transaction durable, and wakes the nodes when it commits.
create or replace function handover.begin_command(seen bigint) returns void language plpgsql as $$
begin
    perform handover.checked_generation(seen), pg_notify('handover', '');
    if current_setting('synchronous_commit') = 'off' then
        perform set_config('synchronous_commit', 'local', true);
    end if;
end $$;

-- Does the work of handover.cancel_run for many locked runs.
create or replace function handover.cancel_runs(names text[], retention interval) returns void language plpgsql as $$
declare
    parent record;
    budget integer := 2000;
begin
    for parent in
        select name, run from handover.tasks t where name = any (names) and (
            select min(name) from handover.tasks
            where name >= handover.first_name(t.name, t.run) || '~' || handover.tag(t.run) || '/'
                and name < handover.first_name(t.name, t.run) || '~' || handover.tag(t.run) || '0'
        ) is not null
    loop
        perform handover.cascade(parent.name, parent.run, retention, least(budget, 50));
        budget := greatest(0, budget - 50);
    end loop;
    -- Some of the runs may have ended as descendants.
    if found then
        names := array(select name from handover.tasks where name = any (names) and (delete_after is null or stage = 'failed'));
    end if;
    perform handover.drop_follow_ups(array(
        select name from handover.follow_ups f
        where name = any (names) and (select cancelling is null from handover.tasks where name = f.name)));
    perform handover.finish_cancelled(names, retention, null);
end $$;

-- Sets a pause or a rate, or removes it if the value is null. The limit is Controls::MAX.
create or replace function handover.control(a_topic text, a_name text, a_value text, a_interval_us bigint, seen bigint)
returns void language plpgsql as $$
begin
    perform handover.begin_command(seen);
    -- The row's lock also keeps the limit exact.
    update handover.meta set controls_version = ('x' || right(gen_random_uuid()::text, 12))::bit(48)::bigint;
    -- The last 1000 ended pauses stay, for the time limits of runs. Their value is the time of their end.
    insert into handover.controls (topic, name, value, since_ms)
    select format('ended/%s/%s', topic, since_ms), name, handover.unix_ms(clock_timestamp())::text, since_ms
    from handover.controls where topic = a_topic and name = a_name and topic <> 'rate'
    on conflict (topic, name) do update set value = excluded.value;
    delete from handover.controls where (topic, name) in (
        select topic, name from handover.controls where topic like 'ended/%' order by value::bigint desc offset 1000);
    delete from handover.controls where topic = a_topic and name = a_name;
    if a_value is not null then
        if (select count(*) from handover.controls where topic not like 'ended/%') >= 1000 then
            raise exception 'handover: the cluster has 1000 pauses and rates: remove some' using errcode = 'program_limit_exceeded';
        end if;
        insert into handover.controls values (a_topic, a_name, a_value, a_interval_us, handover.unix_ms(clock_timestamp()));
    end if;
    insert into handover.freed (limit_key) select a_name where a_topic <> 'paused_kind';
end $$;
