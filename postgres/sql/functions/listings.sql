-- Listings, counts and samples.

-- The state under which a run is listed and counted, or null for a run that a node keeps.
create or replace function handover.state_of(stage text, paused boolean, quarantine text, keeper text) returns text language sql immutable as $$
    select case
        when stage in ('finished', 'failed', 'cancelled') then stage
        when stage <> 'started' then 'waiting'
        when quarantine is not null then 'quarantined'
        when paused then 'paused'
        when keeper is null then 'waiting'
    end
$$;

create or replace function handover.is_sleeping(stage text, paused boolean, not_before timestamptz, wake_at timestamptz)
returns boolean language sql stable as $$
    select coalesce(case when stage = 'later' then not_before when not paused then wake_at end > now(), false)
$$;

-- The time from which a run that has not started is due.
create or replace function handover.due_ms(queued_ms bigint, run uuid, not_before timestamptz) returns bigint language sql stable as $$
    select greatest(handover.time_ms(queued_ms, run), handover.unix_ms(not_before))
$$;

-- The values of the first three columns of the indexes for listings that may have runs.
-- It costs one look into an index for each stage and kind.
create or replace function handover.task_groups(stages text[]) returns table (stage text, kind text, is_attached boolean)
language plpgsql stable rows 20 set plan_cache_mode = force_generic_plan set enable_seqscan = off set enable_sort = off set jit = off as $$
begin
    foreach stage in array stages loop
        kind := '';
        loop
            select t.kind into kind from handover.tasks t
            where handover.listed_stage(t.stage, paused, quarantine, keeper) = task_groups.stage and t.kind > task_groups.kind
            order by t.kind limit 1;
            exit when not found;
            foreach is_attached in array array[false, true] loop
                return next;
            end loop;
        end loop;
    end loop;
end $$;

-- Counts the runs of one listed stage. Returns null if there are more than `most`.
create or replace function handover.count_stage(a_stage text, most bigint) returns jsonb language plpgsql stable as $$
declare
    is_queued boolean := a_stage in ('later', 'blocked', 'ready');
begin
    return (
        select case when sum(runs) > most then null else coalesce(jsonb_agg(c), '[]') end from (
            select kind, handover.is_attached(name) as is_attached, count(*) as runs, count(*) filter (where sleeps) as sleeping,
                count(*) filter (where is_queued and not sleeps and limit_key is not null and (
                    ((a_stage = 'blocked' or due_ms is null) and limit_max < handover.no_limit())
                    or limit_key in (select name from handover.controls where topic in ('paused_key', 'rate')))) as blocked,
                min(due_ms) filter (where not sleeps) as due_since_ms,
                count(*) filter (where a_stage = 'failed' and dismissed) as dismissed
            from (
                select name, kind, limit_key, limit_max, dismissed,
                    a_stage in ('later', 'started') and handover.is_sleeping(stage, paused, not_before, wake_at) as sleeps,
                    -- A run that waits for its undos has no such time.
                    case when wake_at = 'epoch' then null when is_queued then handover.due_ms(queued_ms, run, not_before)
                        when a_stage = 'started' then handover.unix_ms(wake_at) end as due_ms
                from handover.tasks where handover.listed_stage(stage, paused, quarantine, keeper) = a_stage limit most + 1
            ) t group by 1, 2
        ) c);
end $$;

-- A stage with at most this number of runs is counted for every caller.
create or replace function handover.few_runs(stage text) returns bigint language sql immutable as $$
    select case when stage in ('failed', 'paused', 'quarantined') then 10000 else 2000 end::bigint
$$;

-- Renews the shared counts of a stage if they have expired. A stage is counted during 2 % of the
-- time at most, or 5 % if its counts would be over a minute old.
create or replace function handover.recount(a_stage text, is_forced boolean) returns void language plpgsql
set plan_cache_mode = force_custom_plan set enable_seqscan = on set enable_bitmapscan = on set enable_indexscan = off set jit = off as $$
declare
    began timestamptz;
    took interval;
    fresh jsonb;
begin
    -- The cached counts need not wait for a standby.
    perform set_config('synchronous_commit', 'off', true);
    if is_forced or not exists (select from handover.counted where stage = a_stage) then
        perform pg_advisory_xact_lock(1751215718, hashtext('handover.' || a_stage));
    elsif not pg_try_advisory_xact_lock(1751215718, hashtext('handover.' || a_stage)) then
        return;
    end if;
    began := clock_timestamp();
    if not is_forced and exists (select from handover.counted where stage = a_stage and expires_at > began) then
        return;
    end if;
    if a_stage = 'finished' then
        -- These are most of the rows. A sequential scan is faster, and does not displace the cache.
        select coalesce(jsonb_agg(c), '[]') into fresh from (
            select kind, handover.is_attached(name) as is_attached, count(*) as runs, 0 as sleeping, 0 as blocked
            from handover.tasks where stage = 'finished' group by 1, 2) c;
    else
        fresh := handover.count_stage(a_stage, null);
    end if;
    took := clock_timestamp() - began;
    delete from handover.counted where stage = a_stage;
    insert into handover.counted
    select a_stage, clock_timestamp() + greatest('1 second', took * 20, least(took * 50, '1 minute')), fresh
    where (select sum(runs) from jsonb_to_recordset(fresh) c (runs bigint)) > handover.few_runs(a_stage);
end $$;

-- Counts the runs of each group. A small table and a stage with few runs are counted exactly. Other
-- stages have shared counts, which the caller renews with handover.recount if they have expired.
create or replace function handover.counts_3(stages text[] default '{later,blocked,ready,started,paused,quarantined,failed,cancelled,finished}')
returns table (
    stage text, has_expired boolean, kind text, is_attached boolean, runs bigint, sleeping bigint, blocked bigint, due_since_ms bigint,
    dismissed bigint
) language plpgsql set plan_cache_mode = force_generic_plan set enable_seqscan = off set enable_bitmapscan = off set jit = off as $$
declare
    is_small boolean := pg_relation_size('handover.tasks') < 4 << 20;
    the_stage text;
    last handover.counted;
begin
    foreach the_stage in array stages loop
        select * into last from handover.counted c where c.stage = the_stage and not is_small;
        if not found then
            last.counts := handover.count_stage(the_stage, case when not is_small then handover.few_runs(the_stage) end);
        end if;
        if last.counts is null then
            perform handover.recount(the_stage, false);
            last.counts := coalesce((select c.counts from handover.counted c where c.stage = the_stage), handover.count_stage(the_stage, null));
        end if;
        return query
        select the_stage, coalesce(last.expires_at <= now(), false), c.* from jsonb_to_recordset(last.counts)
            c (kind text, is_attached boolean, runs bigint, sleeping bigint, blocked bigint, due_since_ms bigint, dismissed bigint);
    end loop;
end $$;

-- Adds a JSON array of `Sample`, and deletes the samples that are over 25 hours old.
create or replace function handover.add_samples(added jsonb) returns void language plpgsql as $$
declare
    oldest bigint := handover.unix_ms(now()) / 60000 - 25 * 60;
begin
    perform set_config('synchronous_commit', 'off', true);
    -- All nodes lock the rows in the same order.
    insert into handover.samples as s
    select n.* from jsonb_array_elements(added) it, jsonb_populate_record(null::handover.samples, it || (it->'stats')) n
    where n.minute >= oldest order by n.minute, n.kind
    on conflict (minute, kind) do update
    set started = s.started + excluded.started, wait_sum_ms = s.wait_sum_ms + excluded.wait_sum_ms,
        wait_max_ms = greatest(s.wait_max_ms, excluded.wait_max_ms), finished = s.finished + excluded.finished,
        failed = s.failed + excluded.failed, failed_attempts = s.failed_attempts + excluded.failed_attempts,
        backlog = greatest(s.backlog, excluded.backlog);
    delete from handover.samples where minute < oldest and ctid = any (array(
        select ctid from handover.samples where minute < oldest limit 10000 for update skip locked));
end $$;
