-- Pause, resume and cancel as one versioned write to the run's row, in any stage. The run's keeper
-- reads the command in its next poll, and a claim obeys it. See `Command::version`.

-- The `wake_at` of a run that was paused in the queue. Such a run has the stage 'started', so that
-- listings show it as paused, but does not count against its limit.
create or replace function handover.never() returns timestamptz language sql immutable as $$
    select timestamptz '9999-01-01Z'
$$;

-- The same as `next_version` in the library: only a pause has an odd version.
create or replace function handover.next_version(version bigint, command text) returns bigint language plpgsql as $$
begin
    return (greatest(version, handover.now_us()) | 1) + 1 + (command = 'pause')::integer;
end $$;

-- Gives a command to runs that the caller has locked, and that have not ended. Without a version, each
-- run gets its next one. Returns the number of runs that a transaction keeps from being cancelled.
create or replace function handover.record_commands(
    a_command text, names text[], a_version bigint, retention interval, generation bigint
) returns integer language plpgsql as $$
declare
    unheld text[];
    locked integer := 0;
begin
    -- A version from 2^40 on is a time. See `Summary::paused_for`.
    update handover.tasks
    set paused_ms = coalesce(paused_ms, 0) + greatest(0, coalesce(a_version, handover.now_us()) - command_version) / 1000
    where name = any (names) and command = 'pause' and command_version >> 40 > 0 and a_command <> 'cancel'
        and owner is not null and not (was_claimed_by_poll and lease is null and state is null);
    if a_command = 'pause' then
        with dequeued as (
            update handover.tasks set stage = 'started', paused = true, wake_at = handover.never(), listens = false, awaits = null
            where name = any (names) and stage <> 'started' returning limit_key
        )
        insert into handover.freed (limit_key) select distinct limit_key from dequeued where limit_key is not null;
    elsif a_command = 'resume' then
        perform handover.resume_runs(names);
    else
        -- A repeated write keeps a follow-up that was requested since.
        perform handover.drop_follow_ups(array(select name from handover.tasks
            where name = any (names) and cancelling is not null and coalesce(a_version > command_version, true)));
        select array_agg(name) filter (where not (held and epoch >> 40 = generation)),
            array_agg(name) filter (where held and epoch >> 40 = generation)
        into unheld, names from handover.tasks where name = any (names);
        if unheld is not null then
            -- The stronger lock conflicts with transactions that are fenced or create a child.
            locked := cardinality(unheld);
            unheld := array(select name from handover.tasks where name = any (unheld) for update skip locked);
            locked := locked - cardinality(unheld);
            perform handover.cancel_runs(unheld, retention);
        end if;
        -- A held run ends after its step. Its end cancels the children that are being created now.
        perform handover.drop_follow_ups(array(
            select name from handover.tasks where name = any (names) and cancelling is null and delete_after is null));
    end if;
    with commanded as (
        update handover.tasks
        set command = a_command, command_version = coalesce(a_version, handover.next_version(command_version, a_command)),
            paused = a_command = 'pause' or (paused and a_command <> 'cancel'),
            stays_paused = stays_paused or a_command = 'pause',
            commands = handover.with_command(commands, a_command),
            cancelling = case when a_command = 'cancel' then retention end
        where name = any (names) and delete_after is null returning keeper, name, run
    )
    insert into handover.notices (keeper, name, run, is_command) select keeper, name, run, true from commanded where keeper is not null;
    if a_command = 'cancel' then
        perform handover.cascade(name, run, retention, case when cardinality(names) = 1 then 50 else 0 end)
        from handover.tasks where name = any (names) and delete_after is null and handover.has_children(name, run);
    end if;
    perform handover.notify();
    return locked;
end $$;

-- Serves one versioned command for a run that the caller has locked, and that has not ended.
-- Returns 'run', 'cancelled' or 'busy'.
create or replace function handover.versioned_command(generation bigint, r handover.request) returns text language plpgsql as $$
declare
    the_command text := case r.op when 'mark_paused' then 'pause' else r.op end;
    version bigint := r.more->>'version';
    t record;
begin
    select keeper, paused, quarantine, cancelling, command, command_version, undo into t from handover.tasks where name = r.name;
    if the_command = 'cancel' then
        if handover.record_commands(the_command, array[r.name], greatest(version, t.command_version), handover.retention(r.more), generation) > 0 then
            return 'busy';
        end if;
        return (select case when delete_after is null then 'run' else stage end from handover.tasks where name = r.name);
    elsif the_command = 'resume' and t.cancelling is not null and t.undo is not null then
        perform handover.retry_undo(r.name) where version > coalesce(t.command_version, 0);
    elsif t.cancelling is not null then
        return 'cancelled';
    elsif version > coalesce(t.command_version, 0) then
        perform handover.record_commands(the_command, array[r.name], version, null, generation);
    elsif the_command = 'pause' and t.paused and t.command is null and t.quarantine is null then
        -- The run was paused without a version.
        perform handover.record_commands(the_command, array[r.name], t.command_version, null, generation);
    elsif (the_command = 'pause') <> t.paused and t.keeper is not null then
        -- The cluster may be obeying this outdated command.
        insert into handover.notices (keeper, name, run, is_command) values (t.keeper, r.name, r.run, true);
        perform handover.notify();
    end if;
    return 'run';
end $$;

-- Applies 'cancel', 'retry', 'pause' or 'resume' to the runs that a search has found, in whichever
-- stage each is by now. Counts only the runs that the command changes.
create or replace function handover.command_all(
    op text, retention interval, names text[], runs uuid[], states text[], seen bigint,
    out changed integer, out locked integer, out still_paused text[]
) language plpgsql set lock_timeout = '2s' set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off
set enable_sort = on set enable_bitmapscan = on as $$
declare
    unversioned text[];
    refused integer := 0;
begin
    perform handover.begin_command(seen);
    select array_agg(name) filter (where changes and not is_unversioned), array_agg(name) filter (where changes and is_unversioned),
        count(*) filter (where is_locked), array_agg(name order by name collate "C") filter (where is_unversioned and is_kept)
    into names, unversioned, locked, still_paused
    from (
        select s.name, t.run is null and s.run = (select run from handover.tasks where name = s.name) as is_locked,
            -- Without a command, the run may be parked, and a node would take a resume for leave to lose its state.
            op = 'resume' and command is distinct from 'pause' and quarantine is null as is_unversioned,
            t.run = s.run and left(kind, 9) <> 'handover' || '.' and paused and keeper is not null
                and delete_after is null and cancelling is null as is_kept,
            t.run = s.run and left(kind, 9) <> 'handover' || '.' and case op
                when 'retry' then stage = 'failed' and not handover.has_cancelled_parent(s.name)
                when 'cancel' then (delete_after is null or undo is not null or (stage = 'failed' and handover.has_open_descendants(s.name, s.run)))
                    and (cancelling is null or exists (select from handover.follow_ups where name = s.name))
                else delete_after is null and cancelling is null and case op
                    when 'pause' then not paused
                    when 'resume' then paused and handover.state_of(stage, paused, quarantine, keeper) = s.state
                        and (command = 'pause' or quarantine is not null or keeper is null)
                end
            end as changes
        from unnest(names, runs, states) s (name, run, state) left join lateral (
            select run, kind, stage, paused, quarantine, keeper, delete_after, cancelling, command, undo
            from handover.tasks where name = s.name for no key update skip locked
        ) t on true
    ) judged;
    if unversioned is not null then
        perform handover.resume_runs(unversioned);
    end if;
    if names is not null and op = 'retry' then
        perform handover.retry_runs(names);
    elsif names is not null then
        refused := handover.record_commands(op, names, null, retention, handover.checked_generation(seen));
    end if;
    changed := coalesce(cardinality(names), 0) + coalesce(cardinality(unversioned), 0) - refused;
    locked := locked + refused;
end $$;

-- The commands that a poll reports: of the runs with a notice, of the started runs that it has
-- assigned, and with `again` of all runs that `me` keeps, because an answer may have been lost.
create or replace function handover.commands_for(me text, noticed text[], assigned text[], again boolean)
returns table (command_ text, name_ text, version_ bigint, run_ uuid) language plpgsql as $$
begin
    if again then
        assigned := assigned || array(
            select name::text from handover.tasks where stage = 'started' and wake_at is null and keeper = me and command is not null);
    end if;
    return query
    select coalesce(t.command, 'resume'), t.name collate "default", t.command_version, t.run
    from (select name, bool_or(has_notice) as has_notice from (
        select unnest(noticed), true union all select unnest(assigned), false) n (name, has_notice) group by name) n,
        lateral (select * from handover.tasks where name = n.name collate "C" limit 1) t
    where t.delete_after is null and t.command_version is not null and (t.command is not null or (n.has_notice and not t.paused));
end $$;
